//! A request whose id changes between its lookup and its lock, under `previously_without_caller`.

use std::sync::Arc;
use std::time::Duration;

use axum::routing::post;
use axum::{Extension, Router};
use http::request::Parts;
use redlock_core::Redlock;
use tokio::time::sleep;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::{RecordId, RecordStore};
use tower_redlock::{LockScope, RedlockLayer};

use crate::callers::stored::{Earlier, own_id};
use crate::support::text;
use crate::{Store, is_replayed, keyed, send};

const SECOND: Duration = Duration::from_secs(1);

fn layer<T: RecordStore>(redlock: &Redlock, store: T) -> IdempotencyLayer {
    IdempotencyLayer::new(redlock.clone(), store)
        .caller(|_: &Parts| "ann")
        .previously_without_caller()
        .rerun_after(Duration::ZERO)
        .wait(10 * SECOND)
}

/// The handler locks `account`. It answers with its id, the body, and the keys of this list that are
/// locked meanwhile.
fn routes(redlock: &Redlock) -> Router {
    let redlock = redlock.clone();
    let handler =
        async move |Extension(id): Extension<RecordId>, scope: LockScope, body: String| {
            scope.lock("account").await.unwrap();
            let mut answer = format!("{id} {body}");
            for (name, key) in [
                ("own", format!("idempotency:{}", own_id("ann", "k"))),
                ("earlier", Earlier::new("k").lock_key()),
                ("account", "account".to_owned()),
                ("tenant", "tenant:4:acme:account".to_owned()),
            ] {
                if redlock.inspect(key).await.unwrap().held {
                    answer += &format!(" {name}");
                }
            }
            answer
        };
    Router::new().route("/", post(handler))
}

#[tokio::test(start_paused = true)]
async fn a_request_whose_earlier_attempt_is_aborted_while_it_waits_is_retried_under_its_own_lock() {
    for (has_outer_layer, account) in [(false, "account"), (true, "tenant")] {
        let redlock = Redlock::in_memory();
        let store = Store::default();
        let earlier = Earlier::new("k").with_body("5");
        earlier.interrupt(&store).await;
        let layer = layer(&redlock, Arc::clone(&store));
        let mut app = routes(&redlock).layer(layer.clone());
        if has_outer_layer {
            app = app.layer(RedlockLayer::scope_only(redlock).tenant(|_: &Parts| "acme"));
        }
        let recovered = layer.recovery().lock(&earlier.id()).await.unwrap().unwrap();

        let abort = async {
            sleep(SECOND).await;
            recovered.abort().await.unwrap();
        };
        let (response, ()) = tokio::join!(send(&app, keyed("k"), "5"), abort);
        let retry = send(&app, keyed("k"), "5").await;

        assert_eq!(response.status(), 503);
        assert!(response.headers().contains_key("retry-after"));
        assert_eq!(text(retry).await, format!("{} 5 own {account}", own_id("ann", "k")));
        assert!(is_replayed(&send(&app, keyed("k"), "5").await));
        assert!(store.find(&earlier.id()).await.unwrap().is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_whose_earlier_attempt_appears_while_it_waits_is_retried_under_the_earlier_lock()
{
    let redlock = Redlock::in_memory();
    let store = Store::default();
    let earlier = Earlier::new("k").with_body("5");
    let app = routes(&redlock).layer(layer(&redlock, Arc::clone(&store)));
    let held = redlock.lock(format!("idempotency:{}", own_id("ann", "k"))).await.unwrap();

    let appear = async {
        sleep(SECOND).await;
        earlier.interrupt(&store).await;
        held.release().await;
    };
    let (response, ()) = tokio::join!(send(&app, keyed("k"), "5"), appear);
    let retry = send(&app, keyed("k"), "5").await;

    assert_eq!(response.status(), 503);
    assert_eq!(text(retry).await, format!("{} 5 earlier account", earlier.id()));
}
