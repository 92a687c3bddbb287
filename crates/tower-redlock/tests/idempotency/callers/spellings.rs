//! Credentials in an unusual spelling, while a service adds `caller`.

use std::time::Duration;

use axum::routing::post;
use axum::{Extension, Router};
use http::request::{Builder, Parts};
use tower_redlock::idempotency::{Entry, RecordId, RecordStore, Unfinished};

use crate::callers::default_callers::{interrupt, released_id};
use crate::support::text;
use crate::{Store, Work, guessing, is_replayed, keyed, once, send};

fn spelled(credentials: &str) -> Builder {
    keyed("order-1").header("authorization", credentials)
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_request_is_found_in_each_spelling() {
    for policy in [Unfinished::Refuse, Unfinished::PassToHandler] {
        for retry in ["Bearer ann", "BEARER  ann", "bearer ann"] {
            let work = Work::ungated();
            let store = Store::default();
            let before = guessing(&store).on_unfinished(policy).wait(Duration::from_secs(60));
            let during = before.clone().caller(|_: &Parts| "ann").previously_without_caller();
            interrupt(&work.app(during), spelled("bearer ann")).await;

            let response = send(&work.app(before), spelled(retry), "").await;

            assert_eq!(response.status(), 409, "{retry}");
            assert_eq!(work.times(), 1, "{retry}");
            // Version 0.2.23 looks up this id first, in each spelling.
            let entry = store.find(&released_id(&["Bearer ann"])).await.unwrap();
            assert!(matches!(entry, Some(Entry::Unfinished(_))), "{entry:?}");
        }
    }
}

#[tokio::test]
async fn rerun_keeps_the_id_as_sent() {
    let store = Store::default();
    let before = guessing(&store).on_unfinished(Unfinished::Rerun);
    let during = before.clone().caller(|_: &Parts| "ann").previously_without_caller();
    interrupt(&Work::ungated().app(during), spelled("bearer ann")).await;
    let tells_id = post(async |Extension(id): Extension<RecordId>| id.to_string());
    let app = Router::new().route("/", tells_id).layer(before);

    let id = text(send(&app, spelled("bearer bob"), "").await).await;

    assert_eq!(id, released_id(&["bearer bob"]).to_string());
    assert!(is_replayed(&send(&app, spelled("Bearer bob"), "").await));
    assert!(store.find(&released_id(&["bearer ann"])).await.unwrap().is_some());
}

#[tokio::test]
async fn another_spelling_of_a_secret_is_another_client() {
    let work = Work::ungated();
    let store = Store::default();
    let during = once(&store).caller(|_: &Parts| "ann").previously_without_caller();
    interrupt(&work.app(during), spelled("bearer ann")).await;

    let other = send(&work.app(guessing(&store)), spelled("bearer ANN"), "").await;

    assert_eq!(other.status(), 201);
}
