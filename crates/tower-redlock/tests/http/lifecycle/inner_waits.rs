//! A wait for an inner lock or a queue uses up none of the time that an outer layer gives a handler.

use std::time::Duration;

use axum::Router;
use axum::extract::{Path, Request};
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use axum::routing::{MethodRouter, post};
use futures_util::future::join_all;
use http::request::Parts;
use redlock_core::testing::Cluster;
use redlock_core::{Key, Redlock};
use tokio::time::{Instant, sleep, timeout};
use tower::limit::GlobalConcurrencyLimitLayer;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::layer::OnUnavailable;
use tower_redlock::records::MemoryRecords;
use tower_redlock::{LockResource, LockScope, Locked, RedlockLayer, Rejection, key};

use crate::support::{Gate, send};
use crate::{AccountId, is_held};

const SECOND: Duration = Duration::from_secs(1);
const WORK: Duration = Duration::from_secs(15);
const LIMIT: Duration = Duration::from_secs(20);
const WAIT: Duration = Duration::from_secs(100);

/// A key for each request.
fn outer(redlock: &Redlock) -> RedlockLayer {
    RedlockLayer::new(redlock.clone(), key::path())
}

fn once(redlock: &Redlock) -> IdempotencyLayer {
    let once = IdempotencyLayer::new(redlock.clone(), MemoryRecords::new());
    once.shared_between_callers().finish_within(LIMIT).unwrap()
}

/// One key for all requests.
fn inner(redlock: &Redlock) -> RedlockLayer {
    RedlockLayer::new(redlock.clone(), |_: &Parts| "account:7").wait(WAIT)
}

fn scope_only(redlock: &Redlock) -> RedlockLayer {
    RedlockLayer::scope_only(redlock.clone()).wait(WAIT)
}

fn app(route: MethodRouter) -> Router {
    Router::new().route("/{own}/{shared}", route)
}

/// Returns the seconds until the answer, and its status.
async fn pay(app: &Router, payment: u32) -> (u64, u16) {
    let began = Instant::now();
    let request = Request::post(format!("/own-{payment}/7")).header("idempotency-key", payment);
    let response = send(app.clone(), request).await;
    ((began.elapsed() + SECOND / 2).as_secs(), response.status().as_u16())
}

#[derive(serde::Deserialize)]
struct Own {
    own: AccountId,
}

#[derive(serde::Deserialize)]
struct Shared {
    shared: AccountId,
}

impl LockResource for Own {
    fn lock_key(&self) -> Key {
        // This key sorts before the shared one, so that the request may wait for that.
        Key::hashed(format!("a:{}", self.own.0))
    }
}

impl LockResource for Shared {
    fn lock_key(&self) -> Key {
        self.shared.lock_key()
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_gets_the_whole_limit_after_its_wait_or_a_503() {
    let redlock = Redlock::in_memory();
    let limited = || outer(&redlock).max_hold(LIMIT).unwrap();
    let work = || post(|| sleep(WORK));
    let argument = || post(async |_: Locked<Path<Shared>>| sleep(WORK).await);
    let arguments = post(async |_: Locked<Path<Own>>, _: Locked<Path<Shared>>| sleep(WORK).await);
    let own_lock = post(async |scope: LockScope| {
        scope.lock("account:7").await?;
        sleep(WORK).await;
        Ok::<_, Rejection>(())
    });
    let away = Cluster::new(1);
    away.server(0).pause();
    let unlocked = outer(&away.redlock()).on_unavailable(OnUnavailable::RunUnlocked);
    let queue = (scope_only(&redlock), GlobalConcurrencyLimitLayer::new(1));
    let routes = [
        work().route_layer(inner(&redlock)).route_layer(limited()),
        work()
            .route_layer(inner(&redlock))
            .route_layer(outer(&redlock).finish_within(LIMIT).unwrap()),
        work().route_layer(inner(&redlock)).route_layer(once(&redlock)),
        work().route_layer(inner(&redlock)).route_layer(unlocked.max_hold(LIMIT).unwrap()),
        work().route_layer(queue).route_layer(limited()),
        argument().route_layer(limited().wait(WAIT)),
        argument().route_layer(scope_only(&redlock)).route_layer(once(&redlock)),
        argument().route_layer(once(&redlock)).route_layer(scope_only(&redlock)),
        arguments.route_layer(scope_only(&redlock).max_hold(LIMIT).unwrap()),
        own_lock.route_layer(scope_only(&redlock)).route_layer(once(&redlock)),
    ];

    for (case, route) in routes.into_iter().enumerate() {
        let app = app(route);

        let mut answers = join_all((0..3).map(|payment| pay(&app, payment))).await;

        answers.sort_unstable();
        assert_eq!(answers, [(15, 200), (20, 503), (30, 200)], "{case}");
        sleep(SECOND).await;
        assert!(redlock.held().is_empty(), "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_payment_that_has_waited_too_long_keeps_no_key_and_runs_at_its_retry() {
    let redlock = Redlock::in_memory();
    let app = app(post(|| sleep(WORK)).route_layer(inner(&redlock)).route_layer(once(&redlock)));
    let holder = redlock.lock("account:7").await.unwrap();

    assert_eq!(pay(&app, 1).await, (20, 503));
    holder.release().await;

    assert_eq!(pay(&app, 1).await, (15, 200));
}

/// Holds the shared key for this time.
async fn hold_for(redlock: &Redlock, time: Duration) {
    let holder = redlock.lock("account:7").await.unwrap();
    tokio::spawn(async move {
        sleep(time).await;
        holder.release().await;
    });
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_hangs_after_its_wait_is_stopped_at_the_shortest_limit() {
    for (outer_limit, inner_limit) in [(LIMIT, 2 * LIMIT), (2 * LIMIT, LIMIT)] {
        let redlock = Redlock::in_memory();
        let route = post(std::future::pending::<()>)
            .route_layer(inner(&redlock).max_hold(inner_limit).unwrap())
            .route_layer(outer(&redlock).max_hold(outer_limit).unwrap());
        hold_for(&redlock, 5 * SECOND).await;

        assert_eq!(pay(&app(route), 1).await, (25, 500));
    }
}

#[tokio::test(start_paused = true)]
async fn the_work_of_a_handler_before_its_own_lock_counts() {
    let redlock = Redlock::in_memory();
    let handler = async |scope: LockScope| {
        sleep(10 * SECOND).await;
        scope.lock("account:7").await.unwrap();
        std::future::pending::<()>().await;
    };
    let route = post(handler).route_layer(outer(&redlock).wait(WAIT).max_hold(LIMIT).unwrap());
    hold_for(&redlock, 13 * SECOND).await;

    assert_eq!(pay(&app(route), 1).await, (23, 500));
}

#[tokio::test(start_paused = true)]
async fn a_middleware_that_retries_for_ever_is_stopped_after_twice_the_limit() {
    async fn retry(request: Request, next: Next) -> Response {
        let (parts, _) = request.into_parts();
        loop {
            next.clone().run(Request::from_parts(parts.clone(), ().into())).await;
            sleep(SECOND).await;
        }
    }
    let redlock = Redlock::in_memory();
    let route = post(|| sleep(2 * SECOND))
        .route_layer(inner(&redlock))
        .route_layer(from_fn(retry))
        .route_layer(outer(&redlock).max_hold(LIMIT).unwrap());

    let (seconds, status) = pay(&app(route), 1).await;

    assert!(seconds <= 40, "{seconds}");
    assert_eq!(status, 500);
}

#[tokio::test(start_paused = true)]
async fn a_request_whose_client_leaves_during_an_inner_wait_does_not_begin() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    gate.open();
    let app = app(post(gate.handler()).route_layer(inner(&redlock)).route_layer(outer(&redlock)));
    hold_for(&redlock, 5 * SECOND).await;

    timeout(SECOND, pay(&app, 1)).await.unwrap_err();
    sleep(SECOND).await;
    assert!(!is_held(&redlock, "path:/own-1/7").await);

    sleep(LIMIT).await;
    assert_eq!(gate.finished(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_handler_whose_client_leaves_while_it_waits_for_a_further_lock_finishes() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    gate.open();
    let credit = gate.handler();
    let handler = async move |scope: LockScope| {
        scope.lock("account:7").await.unwrap();
        credit().await;
    };
    let app = app(post(handler).route_layer(outer(&redlock).wait(WAIT)));
    hold_for(&redlock, 5 * SECOND).await;

    timeout(SECOND, pay(&app, 1)).await.unwrap_err();
    sleep(LIMIT).await;

    assert_eq!(gate.finished(), 1);
}
