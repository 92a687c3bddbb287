//! The metrics of both libraries reach an exporter for either version of the `metrics` crate.

use std::convert::Infallible;

use http::{Request, Response};
use redlock_core::{Config, Redlock};
use redlock_outside::{Redis, block_on};
use tower::{Layer, ServiceExt, service_fn};
use tower_redlock::layer::OnUnavailable;
use tower_redlock::{RedlockLayer, key};

/// Holds a lock, and runs a request while its server is down. `render` returns the page of the
/// exporter.
fn assert_is_exported(name: &'static str, render: impl Fn() -> String) {
    let stopped = Redis::start().url();
    let (lines, page) = block_on(async {
        let redlock = Redlock::in_memory();
        redlock.lock("a").name(name).await.unwrap().release().await;
        let _held = redlock.lock("b").name(name).await.unwrap();

        let down = Redlock::new(Config::servers([stopped]).key_prefix("").build().unwrap());
        let layer = RedlockLayer::new(down, key::path()).on_unavailable(OnUnavailable::RunUnlocked);
        let handler = service_fn(async |_| Ok::<_, Infallible>(Response::new(String::new())));
        layer.layer(handler).oneshot(Request::new(String::new())).await.unwrap();
        let lines = [
            format!("redlock_acquire_total{{lock=\"{name}\",outcome=\"acquired\"}} 2"),
            format!("redlock_held{{lock=\"{name}\"}} 1"),
            format!("redlock_hold_duration_seconds_count{{lock=\"{name}\"}} 1"),
        ];
        (lines, render())
    });
    for line in lines {
        assert!(page.lines().any(|shown| shown == line), "{line}\n{page}");
    }
    for name in ["redlock_server_errors_total{", "redlock_fallback_total{"] {
        let has_counted = |line: &str| line.starts_with(name) && !line.ends_with(" 0");
        assert!(page.lines().any(has_counted), "{name}\n{page}");
    }
}

#[test]
fn the_exporter_for_metrics_0_24_shows_the_metrics() {
    let page = exporter_0_18::PrometheusBuilder::new().install_recorder().unwrap();
    assert_is_exported("earlier", || page.render());
}

#[test]
fn the_exporter_for_metrics_0_25_shows_the_metrics() {
    let page = exporter_0_19::PrometheusBuilder::new().install_recorder().unwrap();
    assert_is_exported("later", || page.render());
}
