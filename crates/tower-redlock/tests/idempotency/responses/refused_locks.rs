//! Handlers that turn the rejection of a lock into their own error, or continue without the
//! lock.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Path;
use axum::handler::Handler;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Extension, Router};
use http::{Request, StatusCode};
use redlock_core::testing::Cluster;
use redlock_core::{Key, Redlock};
use redlock_tests::{Log, own_process};
use tokio::time::sleep;
use tower_redlock::idempotency::{IdempotencyLayer, PendingRecord};
use tower_redlock::layer::Disconnect;
use tower_redlock::{LockResource, LockScope, Locked, RedlockLayer, Rejection, key};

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

/// The handler below each stack of layers, with the lock service. Its servers need some time, as
/// real ones do.
fn stacks<H: Handler<T, ()>, T: 'static>(handler: H) -> (Redlock, Vec<Router>) {
    let cluster = Cluster::new(3);
    cluster.servers().for_each(|server| server.delay(Duration::from_millis(2)));
    let redlock = cluster.redlock();
    let once = || IdempotencyLayer::new(redlock.clone(), Store::default()).shared_between_callers();
    let locks = RedlockLayer::new(redlock.clone(), key::path());
    let route = Router::new().route("/{account}", post(handler)).layer(Extension(redlock.clone()));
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
async fn a_handler_that_goes_on_without_its_lock_does_not_run_again() {
    let succeeds = async |scope: LockScope| assert!(scope.lock("account").await.is_err());

    assert_stored(succeeds, 200).await;

    for status in [402, 409, 500, 503] {
        let charge = move |scope: LockScope| async move {
            assert!(scope.lock("account").await.is_err());
            call_another_service().await;
            StatusCode::from_u16(status).unwrap()
        };
        let in_a_task = move |scope| async move { tokio::spawn(charge(scope)).await.unwrap() };
        if status < 500 {
            assert_stored(charge, status).await;
            assert_stored(in_a_task, status).await;
        } else {
            assert_unfinished(charge, status).await;
            assert_unfinished(in_a_task, status).await;
        }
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
        assert_eq!(pay(app).await.0, 504);
        assert_eq!(pay(app).await.0, 409);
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

#[tokio::test(start_paused = true)]
async fn a_handler_that_has_waited_before_a_refused_lock_of_its_own_is_logged_once() {
    own_process!();
    let log = Log::listen(tracing::Level::WARN);
    let warnings = || log.lines("`Rejection::after_work`").len();
    let at_once = async |Extension(redlock): Extension<Redlock>, _: Locked<Path<Other>>| {
        redlock.lock("account").await.map(drop).map_err(Rejection::from)
    };

    assert_handled_again(at_once, 423).await;

    let declared = async |Extension(redlock): Extension<Redlock>| {
        call_another_service().await;
        redlock.lock("account").await.map(drop).map_err(|error| Rejection::from(error).after_work())
    };
    assert_stored(declared, 423).await;
    assert_eq!(warnings(), 0);

    let first = async |Extension(redlock): Extension<Redlock>| {
        call_another_service().await;
        redlock.lock_all(["account", "b"]).await.map(drop).map_err(Rejection::from)
    };
    assert_handled_again(first, 423).await;
    assert_eq!(warnings(), 4, "one for each stack");

    let later = async |Extension(redlock): Extension<Redlock>| {
        redlock.lock("provider").permits(3).run(|_| call_another_service()).await?;
        Ok::<_, Rejection>(redlock.lock("account").run(async |_| ()).await?)
    };
    assert_handled_again(later, 423).await;

    let after_the_scope = async |Extension(redlock): Extension<Redlock>, scope: LockScope| {
        scope.lock("provider").await?;
        call_another_service().await;
        Ok::<_, Rejection>(redlock.lock("account").run(async |_| ()).await?)
    };
    assert_handled_again(after_the_scope, 423).await;
    assert_eq!(warnings(), 12);
}

/// A resource that nobody else locks.
#[derive(serde::Deserialize)]
struct Other(String);

impl LockResource for Other {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("other:{}", self.0))
    }
}

/// The first request gets `status`, and its retry finds it interrupted.
async fn assert_unfinished<H: Handler<T, ()>, T: 'static>(handler: H, status: u16) {
    let (redlock, apps) = stacks(handler);
    let _held = redlock.lock("account").await.unwrap();
    for (stack, app) in apps.iter().enumerate() {
        assert_eq!(pay(app).await, (status, false), "{stack}");
        if status == 504 {
            // A lock layer takes that status for a timeout, and keeps its key.
            sleep(crate::support::AFTER_CANCELLATION).await;
        }
        assert_eq!(pay(app).await, (409, false), "{stack}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_the_handler_loses_leaves_the_request_unfinished() {
    let permit = async |Extension(redlock): Extension<Redlock>| {
        let permit = redlock.lock("provider").permits(9).max_hold(Duration::from_secs(1));
        Ok::<_, Rejection>(permit.run(|_| pending::<()>()).await?)
    };
    assert_unfinished(permit, 500).await;

    for disconnect in [Disconnect::Cancel, Disconnect::Detach] {
        let redlock = Redlock::in_memory();
        let inner = RedlockLayer::new(redlock.clone(), key::path()).on_disconnect(disconnect);
        let inner = inner.max_hold(Duration::from_secs(1)).unwrap();
        let once = IdempotencyLayer::new(redlock, Store::default()).shared_between_callers();
        let app = Router::new().route("/{account}", post(pending::<()>));
        let app = app.layer(inner.on_rejection(Rejection::convert::<ApiError>)).layer(once.clone());

        assert_eq!(pay(&app).await, (500, false));
        assert_eq!(pay(&app).await, (423, false), "the last statement may still run");
        sleep(crate::support::AFTER_CANCELLATION).await;
        assert_eq!(pay(&app).await, (409, false));
        assert_eq!(once.recovery().unfinished(9).await.unwrap().len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_handler_may_discard_the_rejection_for_a_lost_lock() {
    let (_, apps) =
        stacks(async |Extension(redlock): Extension<Redlock>, record: PendingRecord| {
            let permit = redlock.lock("provider").permits(9).max_hold(Duration::from_secs(1));
            let lost = permit.run(|_| pending::<()>()).await.unwrap_err();
            record.discard(Rejection::from(lost).into_response())
        });
    for app in &apps {
        assert_eq!([pay(app).await, pay(app).await], [(500, false); 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn an_own_response_after_a_lost_lock_counts_by_its_status() {
    let handler = async |Extension(redlock): Extension<Redlock>| {
        let permit = redlock.lock("provider").permits(9).max_hold(Duration::from_secs(1));
        permit.run(|_| pending::<()>()).await.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
    };
    assert_unfinished(handler, 500).await;
}

#[tokio::test(start_paused = true)]
async fn the_lost_lock_of_another_service_is_a_failure_of_the_handler_that_passes_it_on() {
    let handler = async || {
        let lock = RedlockLayer::new(Redlock::in_memory(), key::path());
        let lock = lock.max_hold(Duration::from_secs(1)).unwrap();
        let other = Router::new().route("/", post(pending::<()>)).layer(lock);
        send(&other, Request::post("/"), "").await
    };
    assert_unfinished(handler, 500).await;
}

#[tokio::test(start_paused = true)]
async fn each_error_after_the_work_has_begun_leaves_the_request_unfinished() {
    let of_scope = async |record: PendingRecord, scope: LockScope| {
        let work = record.begin_work();
        scope.lock("account").await?;
        Ok::<_, ApiError>(work.finish("paid"))
    };

    assert_unfinished(of_scope, 423).await;

    let own = async |record: PendingRecord, Extension(redlock): Extension<Redlock>| {
        let work = record.begin_work();
        let _ledger = redlock.lock("account").await?;
        Ok::<_, Rejection>(work.finish("paid"))
    };
    assert_unfinished(own, 423).await;

    for status in [400, 402, 500, 504] {
        let fails = move |record: PendingRecord| async move {
            let work = record.begin_work();
            Err(StatusCode::from_u16(status).unwrap())?;
            Ok::<_, StatusCode>(work.finish("paid"))
        };
        assert_unfinished(fails, status).await;
    }

    let after_finish = async |record: PendingRecord, scope: LockScope| {
        let receipt = record.begin_work().finish("paid");
        scope.lock("account").await.map(|_| receipt)
    };
    assert_unfinished(after_finish, 423).await;

    let unused_discard = async |record: PendingRecord, scope: LockScope| {
        let work = record.begin_work();
        let _if_busy = record.discard(StatusCode::SERVICE_UNAVAILABLE.into_response());
        scope.lock("account").await.map(|_| work.finish("paid"))
    };
    assert_unfinished(unused_discard, 423).await;

    let second_step = async |record: PendingRecord| {
        let _charge = record.begin_work();
        record.begin_work().finish(StatusCode::BAD_GATEWAY)
    };
    assert_unfinished(second_step, 502).await;
}

#[tokio::test(start_paused = true)]
async fn finished_work_is_stored_whatever_its_response_is() {
    let declined = async |record: PendingRecord| {
        record.begin_work().finish(Err::<(), _>(StatusCode::PAYMENT_REQUIRED))
    };
    assert_stored(declined, 402).await;
}

#[tokio::test(start_paused = true)]
async fn a_refusal_before_the_work_or_a_discarded_response_means_that_nothing_was_done() {
    let argument =
        async |record: PendingRecord, _: Locked<Path<Account>>| record.begin_work().finish("paid");

    assert_handled_again(argument, 423).await;

    let before = async |record: PendingRecord, scope: LockScope| {
        scope.lock("account").await?;
        Ok::<_, ApiError>(record.begin_work().finish("paid"))
    };
    assert_handled_again(before, 423).await;

    let discarded = async |record: PendingRecord, scope: LockScope| {
        let work = record.begin_work();
        match scope.lock("account").await {
            Ok(_) => work.finish("paid".into_response()),
            Err(rejection) => record.discard(rejection.into_response()),
        }
    };
    assert_handled_again(discarded, 423).await;
}

#[tokio::test(start_paused = true)]
async fn the_retry_of_a_charge_whose_later_lock_was_refused_knows_of_the_charge() {
    let redlock = Redlock::in_memory();
    let charges = Arc::new(AtomicUsize::new(0));
    let state = (redlock.clone(), Arc::clone(&charges));
    let handler = async move |record: PendingRecord| {
        let work = record.begin_work();
        if record.unfinished_since().is_none() {
            state.1.fetch_add(1, Ordering::SeqCst);
        }
        let _ledger = state.0.lock("ledger").await?;
        Ok::<_, Rejection>(work.finish("booked"))
    };
    let once = IdempotencyLayer::new(redlock.clone(), Store::default()).shared_between_callers();
    // An error that `record_if` excludes would otherwise remove the attempt.
    let once = once.rerun_after(Duration::ZERO).record_if(|ok| ok.status.is_success());
    let app = Router::new().route("/{account}", post(handler)).layer(once);

    let ledger = redlock.lock("ledger").await.unwrap();
    assert_eq!([pay(&app).await, pay(&app).await], [(423, false); 2]);

    ledger.release().await;
    assert_eq!([pay(&app).await, pay(&app).await], [(200, false), (200, true)]);
    assert_eq!(charges.load(Ordering::SeqCst), 1);
}
