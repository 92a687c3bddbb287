//! A request whose id changes between its lookup and its lock, under `previously_without_caller`.

use std::sync::Arc;
use std::time::Duration;

use axum::routing::post;
use axum::{Extension, Router};
use http::request::Parts;
use redlock_core::Redlock;
use tokio::time::{sleep, timeout};
use tower_redlock::idempotency::{IdempotencyLayer, RecordId, RecordStore, Unfinished};
use tower_redlock::{LockScope, RedlockLayer};

use crate::callers::stored::{Earlier, own_id};
use crate::support::text;
use crate::test_store::{Call, Observed, Observer};
use crate::{Store, Work, is_replayed, keyed, send};

const SECOND: Duration = Duration::from_secs(1);

fn layer<T: RecordStore>(redlock: &Redlock, store: T) -> IdempotencyLayer<T> {
    IdempotencyLayer::new(redlock.clone(), store)
        .caller(|_: &Parts| "ann")
        .previously_without_caller()
        .on_unfinished(Unfinished::PassToHandler)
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
async fn a_request_whose_earlier_attempt_is_aborted_while_it_waits_runs_under_its_own_lock() {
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

        assert_eq!(text(response).await, format!("{} 5 own {account}", own_id("ann", "k")));
        assert!(is_replayed(&send(&app, keyed("k"), "5").await));
        assert!(store.find(&earlier.id()).await.unwrap().is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_whose_earlier_attempt_appears_while_it_waits_runs_under_the_earlier_lock() {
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

    assert_eq!(text(response).await, format!("{} 5 earlier account", earlier.id()));
}

#[tokio::test(start_paused = true)]
async fn a_client_that_leaves_while_it_waits_for_its_second_lock_leaves_nothing_behind() {
    let redlock = Redlock::in_memory();
    let work = Work::ungated();
    let store = Store::default();
    let earlier = Earlier::new("k");
    earlier.interrupt(&store).await;
    let layer = layer(&redlock, Arc::clone(&store));
    let app = work.app(layer.clone());
    let recovered = layer.recovery().lock(&earlier.id()).await.unwrap().unwrap();
    let held = redlock.lock(format!("idempotency:{}", own_id("ann", "k"))).await.unwrap();

    let abort = async {
        sleep(SECOND).await;
        recovered.abort().await.unwrap();
    };
    let (response, ()) = tokio::join!(timeout(5 * SECOND, send(&app, keyed("k"), "")), abort);
    held.release().await;
    layer.detached().finished().await;

    assert!(response.is_err());
    assert_eq!(work.times(), 0);
    assert_eq!(store.unfinished(9).await.unwrap(), []);
    assert!(!redlock.inspect(earlier.lock_key()).await.unwrap().held);
}

/// Has an earlier attempt only while the request is looked up before its lock.
struct Flickering(Store);

impl Observer for Flickering {
    async fn before(&self, call: Call, id: &RecordId) {
        let earlier = Earlier::new("k");
        match call {
            Call::Peek => earlier.interrupt(&self.0).await,
            Call::Find if *id != earlier.id() => {
                _ = self.0.abort(&earlier.id(), None).await.unwrap()
            }
            _ => {}
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_whose_id_keeps_changing_gets_a_503() {
    let work = Work::ungated();
    let store = Store::default();
    let store = Observed { store: Arc::clone(&store), observer: Flickering(store) };

    let response = send(&work.app(layer(&Redlock::in_memory(), store)), keyed("k"), "").await;

    assert_eq!(response.status(), 503);
    assert_eq!(work.times(), 0);
}
