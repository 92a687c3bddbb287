//! The counter of the outcomes of requests.

use std::collections::BTreeMap;

use axum::body::Body;
use http::Request;
use metrics_util::debugging::{DebugValue, DebuggingRecorder, Snapshotter};
use redlock_tests::{HANG, own_process};
use tower::ServiceExt;
use tower_redlock::idempotency::EventId;

use crate::callers::stored::Earlier;
use crate::{Store, Work, keyed, send, upgraded};

/// Returns the counts since the last call.
fn outcomes(snapshotter: &Snapshotter) -> BTreeMap<String, u64> {
    let metrics = snapshotter.snapshot().into_vec().into_iter();
    let ours = metrics.filter(|(key, ..)| key.key().name() == "redlock_idempotency_total");
    ours.map(|(key, _, _, value)| {
        let DebugValue::Counter(count) = value else { panic!("{value:?}") };
        (key.key().labels().next().unwrap().value().to_owned(), count)
    })
    .collect()
}

/// The recorder belongs to the current thread, so the runtime must have only one.
#[tokio::test]
async fn each_request_is_counted_once_with_its_outcome() {
    own_process!();
    let recorder = DebuggingRecorder::new();
    let snapshotter = recorder.snapshotter();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let work = Work::default();
    let store = Store::default();
    Earlier::new("earlier").bound_to(&[("cookie", "s=bob")]).finish(&store).await;
    let layer = upgraded(&store);
    let incidents = ["outcome_unknown", "response_not_stored", "unavailable"];
    assert_eq!(outcomes(&snapshotter), incidents.map(|name| (name.to_owned(), 0)).into());

    let app = work.app(layer.clone());
    let ann = || keyed("k");
    let first = tokio::spawn(app.clone().oneshot(ann().body(Body::empty()).unwrap()));
    work.gate.entered().await;
    send(&app, ann(), "").await;
    work.gate.open();
    first.await.unwrap().unwrap();
    send(&app, ann(), "").await;
    send(&app, ann(), "other").await;
    send(&app, keyed("earlier"), "").await;
    send(&app, Request::post("/"), "").await;
    send(&app, Request::get("/"), "").await;
    send(&work.app(layer.clone().optional()), Request::post("/"), "").await;
    let hooks = work.app(layer.clone().webhooks(EventId::field("id")));
    for delivery in [r#"{"id":1}"#, r#"{"id":1,"state":"paid"}"#, "{}"] {
        send(&hooks, Request::post("/"), delivery).await;
    }
    let panics = keyed("p").header("answer", "666").body(Body::empty()).unwrap();
    tokio::spawn(app.oneshot(panics)).await.unwrap_err();
    let waits = layer.lock(|lock| Ok(lock.wait(HANG))).unwrap();
    send(&work.app(waits), keyed("p"), "").await;

    let expected = [
        ("handled", 3),
        ("in_progress", 1),
        ("invalid", 2),
        ("key_reused", 1),
        ("other_credentials", 1),
        ("outcome_unknown", 1),
        ("replayed", 1),
        ("replayed_to_other_content", 1),
        ("response_not_stored", 0),
        ("unavailable", 0),
        ("without_key", 1),
    ];
    assert_eq!(
        outcomes(&snapshotter),
        expected.map(|(name, count)| (name.to_owned(), count)).into()
    );
}
