//! The name and the keys of a layer in its log events, over a real connection.

use axum::Router;
use axum::routing::post;
use http::{Request, StatusCode};
use redlock_core::Redlock;
use redlock_tests::{Log, own_process};
use tower_redlock::{RedlockLayer, key};
use tracing::Level;

use crate::support::{Client, serve};

/// Returns the events of this crate.
fn events(log: &Log) -> Vec<String> {
    let text = log.text();
    text.lines().filter(|line| line.contains("tower_redlock::")).map(str::to_owned).collect()
}

#[tokio::test]
async fn log_events_have_the_name_of_the_layer_and_its_keys_only_on_request() {
    own_process!();
    let log = Log::listen(Level::DEBUG);

    let redlock = Redlock::in_memory();
    let layer = || RedlockLayer::new(redlock.clone(), key::path());
    let app = Router::new()
        .route("/plain", post(async || ()).layer(layer()))
        .route("/named", post(async || ()).layer(layer().name("payments")))
        .route("/with-key", post(async || ()).layer(layer().name("payments").log_keys(true)));
    let mut client = Client::connect(serve(app).await).await;
    let paths = ["/plain", "/named", "/with-key"];

    let _held = redlock.lock_all(paths.map(|path| format!("path:{path}"))).await.unwrap();
    for path in paths {
        assert_eq!(client.send(Request::post(path), "").await.status(), StatusCode::LOCKED);
    }

    let events = events(&log);
    assert_eq!(events.len(), 3, "{events:#?}");
    let has = |event: usize, text: &str| events[event].contains(text);
    assert_eq!([0, 1, 2].map(|event| has(event, "payments")), [false, true, true], "{events:#?}");
    assert_eq!([0, 1, 2].map(|event| has(event, "path:/")), [false, false, true], "{events:#?}");
}
