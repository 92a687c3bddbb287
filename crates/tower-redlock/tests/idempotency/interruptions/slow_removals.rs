//! With plain locks, the attempt of a request that did no work gets one try of its removal.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use crate::policy::Policy::{Refuse, RerunAtOnce};
use axum::Router;
use axum::response::IntoResponse;
use axum::routing::post;
use http::StatusCode;
use redlock_core::config::Safety;
use redlock_core::{Config, Redlock};
use redlock_tests::{Log, own_process};
use tokio::time::{Instant, sleep};
use tower_redlock::idempotency::{IdempotencyLayer, PendingRecord};
use tower_redlock::records::RecordStore;
use tower_redlock::{LockScope, Rejection};
use tracing::Level;

use crate::callers::default_callers::interrupt;
use crate::policy::{Policy, WithPolicy};
use crate::test_store::TestStore;
use crate::{Work, keyed, send};

const SECOND: Duration = Duration::from_secs(1);

/// The longest time that a response waits for a call of the store.
const STORE_WAIT: Duration = Duration::from_secs(5);

/// A service whose store needs a long time for each removal, and discards the removal if its caller
/// stops waiting.
struct Shop {
    redlock: Redlock,
    store: Arc<TestStore>,
    layer: IdempotencyLayer,
}

impl Shop {
    fn new(abort_delay: Duration, policy: Policy) -> Self {
        let redlock = Redlock::new(Config::memory().safety(Safety::Plain).build().unwrap());
        let store = Arc::new(TestStore { abort_delay, ..TestStore::default() });
        let layer =
            IdempotencyLayer::new(redlock.clone(), Arc::clone(&store)).shared_between_callers();
        let layer = layer.shared_between_callers().with_policy(policy);
        Self { redlock, store, layer }
    }

    async fn discard(&self) {
        let discard = async |record: PendingRecord| {
            record.discard(StatusCode::SERVICE_UNAVAILABLE.into_response())
        };
        let app = Router::new().route("/", post(discard)).layer(self.layer.clone());
        assert_eq!(send(&app, keyed("k"), "").await.status(), 503);
    }

    async fn refuse_a_lock(&self) {
        let lock = async |scope: LockScope| -> Result<(), Rejection> {
            scope.lock("account").await?;
            Ok(())
        };
        let app = Router::new().route("/", post(lock)).layer(self.layer.clone());
        let _rival = self.redlock.lock("account").await.unwrap();
        assert_eq!(send(&app, keyed("k"), "").await.status(), 423);
    }

    async fn pay(&self) -> StatusCode {
        send(&Work::ungated().app(self.layer.clone()), keyed("k"), "").await.status()
    }

    async fn attempts(&self) -> usize {
        self.store.unfinished(usize::MAX).await.unwrap().len()
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_removal_outlasts_its_response_and_keeps_the_key_locked() {
    for seconds in [8, 20, 29] {
        for is_discarded in [true, false] {
            let shop = Shop::new(seconds * SECOND, Refuse);
            let case = format!("{seconds} s, discarded: {is_discarded}");
            let start = Instant::now();

            if is_discarded {
                shop.discard().await;
            } else {
                shop.refuse_a_lock().await;
            }
            assert!(start.elapsed() < STORE_WAIT + SECOND / 10, "{case}");
            assert_eq!(shop.pay().await, 423, "{case}");

            shop.layer.detached().finished().await;
            assert_eq!(shop.pay().await, 201, "{case}");
            assert_eq!(shop.store.aborts.load(SeqCst), 1, "{case}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_right_after_a_prompt_removal_is_handled() {
    let shop = Shop::new(SECOND, Refuse);

    shop.discard().await;

    assert_eq!(shop.pay().await, 201);
}

#[tokio::test(start_paused = true)]
async fn a_removal_without_an_answer_is_logged_and_given_up_after_30_seconds() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let shop = Shop::new(31 * SECOND, Refuse);

    shop.discard().await;
    assert_eq!(log.lines("the response is sent before the store has saved").len(), 1);

    sleep(26 * SECOND).await;
    assert_eq!(log.lines("no answer within 30s").len(), 1, "{}", log.text());
    assert_eq!(shop.pay().await, 409);

    shop.layer.detached().finished().await;
    assert_eq!(shop.store.aborts.load(SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn a_removal_ends_with_its_response_if_a_retry_may_replace_the_attempt() {
    let shop = Shop::new(20 * SECOND, RerunAtOnce);

    shop.discard().await;
    interrupt(&Work::ungated().app(shop.layer.clone()), keyed("k")).await;
    sleep(60 * SECOND).await;

    assert_eq!(shop.attempts().await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_removal_ends_with_its_response_if_the_store_has_not_confirmed_the_attempt() {
    let shop = Shop::new(20 * SECOND, Refuse);
    shop.store.begin_fails.store(true, SeqCst);

    assert_eq!(shop.pay().await, 503);
    shop.layer.detached().finished().await;

    assert_eq!(shop.attempts().await, 1);
}

#[tokio::test(start_paused = true)]
async fn the_attempt_of_an_interrupted_request_is_not_removed() {
    let shop = Shop::new(Duration::ZERO, RerunAtOnce);
    interrupt(&Work::ungated().app(shop.layer.clone()), keyed("k")).await;
    sleep(SECOND).await;

    shop.discard().await;
    shop.layer.detached().finished().await;

    assert_eq!(shop.store.aborts.load(SeqCst), 0);
    assert_eq!(shop.attempts().await, 1);
}
