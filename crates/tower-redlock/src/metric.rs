//! Counters and gauges, for each supported version of the `metrics` crate.

/// Updates a metric, as in `emit!(gauge!("name", "label" => value).set(1.0))`. Does nothing without
/// the `metrics` feature.
///
/// Each version of the `metrics` crate has its own global recorder, so this macro updates the
/// metric in both supported versions. The values of the labels are therefore evaluated twice.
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
