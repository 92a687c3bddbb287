//! Handlers that turn the rejection of a lock into an error of their own, or go on without the lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Path;
use axum::handler::Handler;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use http::{Request, StatusCode};
use redlock_core::testing::Cluster;
use redlock_core::{Key, Redlock};
use redlock_tests::{Log, own_process};
use tokio::time::sleep;
use tower_redlock::idempotency::{IdempotencyLayer, PendingRecord};
use tower_redlock::{Disconnect, LockResource, LockScope, Locked, RedlockLayer, Rejection, key};

use crate::{Store, is_replayed, send};

/// An error of the application that does not keep the rejection.
struct ApiError(StatusCode);

impl From<Rejection> for ApiError {
    fn from(rejection: Rejection) -> Self {
        Self(rejection.status())
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        self.0.into_response()
    }
}

/// The handler below each stack of layers, with the lock service. Its servers need some time, as real ones do.
fn stacks<H: Handler<T, ()>, T: 'static>(handler: H) -> (Redlock, Vec<Router>) {
    let cluster = Cluster::new(3);
    cluster.servers().for_each(|server| server.delay(Duration::from_millis(2)));
    let redlock = cluster.redlock();
    let once = || IdempotencyLayer::new(redlock.clone(), Store::default());
    let locks = RedlockLayer::new(redlock.clone(), key::path());
    let route = Router::new().route("/{account}", post(handler));
    let apps = vec![
        route.clone().layer(once()),
        route.clone().layer(once()).layer(locks.clone()),
        route.clone().layer(locks.clone()).layer(once()),
        route.layer(locks.on_disconnect(Disconnect::Detach)).layer(once()),
    ];
    (redlock, apps)
}

/// Returns the status, and whether the response is a stored one.
async fn pay(app: &Router) -> (u16, bool) {
    let response = send(app, Request::post("/account").header("idempotency-key", "k"), "").await;
    (response.status().as_u16(), is_replayed(&response))
}

async fn assert_handled_again<H: Handler<T, ()>, T: 'static>(handler: H, refused: u16) {
    let (redlock, apps) = stacks(handler);
    for (stack, app) in apps.iter().enumerate() {
        let held = redlock.lock("account").await.unwrap();
        for _ in 0..2 {
            assert_eq!(pay(app).await, (refused, false), "stack {stack}");
        }
        held.release().await;
        for replayed in [false, true] {
            assert_eq!(pay(app).await, (200, replayed), "stack {stack}");
        }
    }
}

async fn assert_stored<H: Handler<T, ()>, T: 'static>(handler: H, status: u16) {
    let (redlock, apps) = stacks(handler);
    let _held = redlock.lock("account").await.unwrap();
    for (stack, app) in apps.iter().enumerate() {
        for replayed in [false, true] {
            assert_eq!(pay(app).await, (status, replayed), "stack {stack}");
        }
    }
}

async fn call_another_service() {
    sleep(Duration::from_millis(10)).await;
}

#[tokio::test(start_paused = true)]
async fn an_own_error_for_the_first_lock_is_not_stored() {
    let handler = async |scope: LockScope| {
        scope.lock("account").await?;
        Ok::<_, ApiError>(())
    };
    assert_handled_again(handler, 423).await;
    for status in [400, 409, 429, 500, 503] {
        let error = StatusCode::from_u16(status).unwrap();
        let handler = move |scope: LockScope| async move {
            scope.lock_all(["account", "b"]).await.map(drop).map_err(|_| error)
        };
        assert_handled_again(handler, status).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_own_grpc_status_for_the_first_lock_is_not_stored() {
    let handler = async |scope: LockScope| {
        scope.lock("account").await.map(drop).map_err(|_| [("grpc-status", "10")])
    };
    assert_handled_again(handler, 200).await;
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_has_waited_before_its_refused_lock_is_logged_once() {
    own_process!();
    let log = Log::listen(tracing::Level::WARN);
    let warnings = || log.lines("`Rejection::after_work`");
    let at_once =
        async |scope: LockScope| scope.lock("account").await.map(drop).map_err(ApiError::from);
    assert_handled_again(at_once, 423).await;
    let argument = async |account: Result<Locked<Path<Account>>, _>| {
        account.map(drop).map_err(|_| StatusCode::CONFLICT)
    };
    assert_handled_again(argument, 409).await;
    let declared = async |scope: LockScope| {
        call_another_service().await;
        scope.lock("account").await.map(drop).map_err(Rejection::after_work).map_err(ApiError::from)
    };
    assert_stored(declared, 423).await;
    assert_eq!(warnings(), [""; 0]);

    let own_error = async |scope: LockScope| {
        call_another_service().await;
        scope.lock("account").await.map(drop).map_err(ApiError::from)
    };
    assert_handled_again(own_error, 423).await;
    assert_eq!(warnings().len(), 4, "one for each stack");
    let rejection = async |scope: LockScope| {
        call_another_service().await;
        scope.lock("account").await.map(drop)
    };
    assert_handled_again(rejection, 423).await;
    assert_eq!(warnings().len(), 8);
    assert!(warnings()[0].contains("/{account}"), "{}", log.text());
}

#[derive(serde::Deserialize)]
struct Account(String);

impl LockResource for Account {
    fn lock_key(&self) -> Key {
        Key::hashed(&self.0)
    }
}

#[tokio::test(start_paused = true)]
async fn an_own_error_for_a_locked_argument_is_not_stored() {
    let handler = async |account: Result<Locked<Path<Account>>, _>| {
        account.map(drop).map_err(|_| StatusCode::CONFLICT)
    };
    assert_handled_again(handler, 409).await;
}

#[tokio::test(start_paused = true)]
async fn an_own_423_for_the_first_lock_is_not_stored_after_a_rollback() {
    let handler = async |scope: LockScope| {
        let locked = scope.lock("account").await;
        call_another_service().await;
        locked.map(drop).map_err(ApiError::from)
    };
    assert_handled_again(handler, 423).await;
}

#[tokio::test(start_paused = true)]
async fn the_response_of_a_handler_that_goes_on_without_its_lock_is_stored() {
    let succeeds = async |scope: LockScope| assert!(scope.lock("account").await.is_err());
    assert_stored(succeeds, 200).await;
    for status in [402, 409, 500, 503] {
        let charge = move |scope: LockScope| async move {
            assert!(scope.lock("account").await.is_err());
            call_another_service().await;
            StatusCode::from_u16(status).unwrap()
        };
        assert_stored(charge, status).await;
        let in_a_task = move |scope| async move { tokio::spawn(charge(scope)).await.unwrap() };
        assert_stored(in_a_task, status).await;
    }
    let stale = async |scope: LockScope| {
        assert!(scope.lock("account").await.is_err());
        Rejection::stale_token()
    };
    assert_stored(stale, 412).await;
}

#[tokio::test(start_paused = true)]
async fn an_own_error_for_a_lock_after_work_is_stored() {
    let declared = async |scope: LockScope| {
        scope.lock("account").await.map_err(Rejection::after_work)?;
        Ok::<_, ApiError>(())
    };
    assert_stored(declared, 423).await;
    let second = async |scope: LockScope| {
        scope.lock("other").await?;
        scope.lock("account").await?;
        Ok::<_, ApiError>(())
    };
    assert_stored(second, 423).await;
    let after_a_refused_one = async |scope: LockScope| {
        assert!(scope.lock("account").await.is_err());
        scope.lock("other").await?;
        Err::<(), _>(ApiError(StatusCode::LOCKED))
    };
    assert_stored(after_a_refused_one, 423).await;
}

#[tokio::test(start_paused = true)]
async fn a_request_that_is_left_unfinished_after_a_refused_lock_is_not_handled_again() {
    let runs = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&runs);
    let (redlock, apps) = stacks(move |scope: LockScope, record: PendingRecord| async move {
        count.fetch_add(1, Ordering::SeqCst);
        assert!(scope.lock("account").await.is_err());
        record.leave_unfinished(StatusCode::GATEWAY_TIMEOUT.into_response())
    });
    let _held = redlock.lock("account").await.unwrap();
    for app in &apps {
        assert_eq!((pay(app).await.0, pay(app).await.0), (504, 409));
    }
    assert_eq!(runs.load(Ordering::SeqCst), apps.len());
}

#[tokio::test(start_paused = true)]
async fn an_own_error_for_a_locked_argument_is_stored_after_a_middleware_has_locked() {
    let middleware = async |scope: LockScope, request: Request<Body>, next: Next| {
        scope.lock("fees").await.unwrap();
        next.run(request).await
    };
    let handler = async |account: Result<Locked<Path<Account>>, _>| {
        account.map(drop).map_err(|_| StatusCode::CONFLICT)
    };
    assert_stored(handler.layer(from_fn(middleware)), 409).await;
}
