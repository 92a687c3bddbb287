//! Counters and gauges, for each supported version of the `metrics` crate.

/// Makes a call such as `gauge!("name", "label" => value).set(1.0)`. Does nothing without the
/// `metrics` feature.
///
/// Each version of `metrics` has its own recorder, so the macro makes the call for both
/// supported versions, and the labels are evaluated twice.
macro_rules! emit {
    ($kind:ident!($name:literal $(, $label:literal => $value:expr)*).$update:ident($amount:expr)) => {{
        let amount = $amount;
        #[cfg(feature = "metrics")]
        {
            metrics::$kind!($name $(, $label => $value)*).$update(amount);
            metrics_0_24::$kind!($name $(, $label => $value)*).$update(amount);
        }
        #[cfg(not(feature = "metrics"))]
        let _ = ($(&$value,)* amount);
    }};
}

pub(crate) use emit;
