//! The outcomes that are stored: all except rejections of requests that were not handled.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::Path;
use axum::response::Response;
use axum::routing::{any, post};
use http::{Request, StatusCode, header};
use redlock_core::{Key, Redlock};
use redlock_tests::{HANG, eventually};
use tokio::sync::Semaphore;
use tower::limit::GlobalConcurrencyLimitLayer;
use tower::{Layer, ServiceBuilder, ServiceExt};
use tower_http::timeout::TimeoutLayer;
use tower_redlock::fencing::{FenceLayer, MemoryFences};
use tower_redlock::idempotency::{EXPIRES_IN, IdempotencyLayer, PendingRecord, REPLAYED};
use tower_redlock::layer::{Disconnect, Lost};
use tower_redlock::{LockResource, LockScope, Locked, RedlockLayer, Rejection};

use crate::support::{problem, text};
use crate::{Store, Work, is_replayed, keyed, once, send};

#[tokio::test(start_paused = true)]
async fn a_timeout_response_below_the_layer_leaves_the_request_unfinished() {
    for status in [408, 500, 502, 503, 504].map(|status| StatusCode::from_u16(status).unwrap()) {
        let charged = Arc::new(AtomicUsize::new(0));
        let charge = Arc::clone(&charged);
        let handler = move || async move {
            charge.fetch_add(1, Ordering::SeqCst);
            std::future::pending::<()>().await;
        };
        let timeout = TimeoutLayer::with_status_code(status, Duration::from_secs(1));
        let app =
            Router::new().route("/", any(handler)).layer(timeout).layer(once(&Store::default()));

        for status in [status, StatusCode::CONFLICT, StatusCode::CONFLICT] {
            assert_eq!(send(&app, keyed("k"), "").await.status(), status);
        }

        assert_eq!(charged.load(Ordering::SeqCst), 1, "{status}");
    }
}

#[tokio::test]
async fn the_rejection_of_a_lock_in_the_handler_is_not_stored() {
    let redlock = Redlock::in_memory();
    let handler = |scope: LockScope| async move {
        scope.lock("account").await?;
        Ok::<_, Rejection>(StatusCode::CREATED)
    };

    let rendered = RedlockLayer::scope_only(redlock.clone()).on_rejection(|rejection| {
        http::Response::builder().status(409).body(rejection.detail().to_owned()).unwrap()
    });

    for (layer, refused) in [
        (RedlockLayer::scope_only(redlock.clone()), StatusCode::LOCKED),
        (rendered, StatusCode::CONFLICT),
    ] {
        let app =
            Router::new().route("/", any(handler)).layer(layer).layer(once(&Store::default()));

        let held = redlock.lock("account").await.unwrap();
        for _ in 0..2 {
            let answer = send(&app, keyed("k"), "").await;
            assert_eq!(answer.status(), refused);
            assert!(!is_replayed(&answer));
        }

        held.release().await;
        let answer = send(&app, keyed("k"), "").await;
        assert_eq!(answer.status(), StatusCode::CREATED);
        assert!(!is_replayed(&answer));
        assert!(is_replayed(&send(&app, keyed("k"), "").await));
    }
}

#[tokio::test]
async fn the_rejection_of_a_lock_in_the_handler_is_not_stored_without_a_lock_layer() {
    let redlock = Redlock::in_memory();
    let work = Work::ungated();
    let inside = work.clone();
    let handler = move |scope: LockScope| async move {
        scope.lock("account").await?;
        inside.done.fetch_add(1, Ordering::SeqCst);
        Ok::<_, Rejection>(StatusCode::CREATED)
    };
    let once = IdempotencyLayer::new(redlock.clone(), Store::default()).shared_between_callers();
    let app = Router::new().route("/", any(handler)).layer(once);

    let held = redlock.lock("account").await.unwrap();
    for _ in 0..2 {
        let answer = send(&app, keyed("k"), "").await;
        assert_eq!(answer.status(), StatusCode::LOCKED);
        assert!(!is_replayed(&answer));
    }

    held.release().await;
    for replayed in [false, true] {
        let answer = send(&app, keyed("k"), "").await;
        assert_eq!(answer.status(), StatusCode::CREATED);
        assert_eq!(is_replayed(&answer), replayed);
    }

    assert_eq!(work.times(), 1);
}

#[tokio::test]
async fn the_rejection_of_a_second_lock_in_the_handler_is_stored() {
    let redlock = Redlock::in_memory();
    let work = Work::ungated();
    let inside = work.clone();
    let handler = move |scope: LockScope| async move {
        scope.lock("a").await?;
        inside.done.fetch_add(1, Ordering::SeqCst);
        scope.lock("b").await?;
        Ok::<_, Rejection>(StatusCode::CREATED)
    };
    let layer = RedlockLayer::scope_only(redlock.clone());
    let app = Router::new().route("/", any(handler)).layer(layer).layer(once(&Store::default()));

    let _held = redlock.lock("b").await.unwrap();
    for replayed in [false, true] {
        let answer = send(&app, keyed("k"), "").await;
        assert_eq!(answer.status(), StatusCode::LOCKED);
        assert_eq!(is_replayed(&answer), replayed);
    }

    assert_eq!(work.times(), 1);
}

#[tokio::test]
async fn the_rejection_of_a_later_lock_is_stored_although_the_first_one_was_rejected() {
    let redlock = Redlock::in_memory();
    let work = Work::ungated();
    let inside = work.clone();
    let handler = move |scope: LockScope| async move {
        assert!(scope.lock("optional").await.is_err());
        inside.done.fetch_add(1, Ordering::SeqCst);
        scope.lock("ledger").await?;
        Ok::<_, Rejection>(StatusCode::CREATED)
    };
    let layer = RedlockLayer::scope_only(redlock.clone());
    let app = Router::new().route("/", any(handler)).layer(layer).layer(once(&Store::default()));

    let _held = redlock.lock_all(["optional", "ledger"]).await.unwrap();
    for replayed in [false, true] {
        let answer = send(&app, keyed("k"), "").await;
        assert_eq!(answer.status(), StatusCode::LOCKED);
        assert_eq!(is_replayed(&answer), replayed);
    }

    assert_eq!(work.times(), 1);
}

#[tokio::test]
async fn the_rejection_of_a_lease_that_ends_too_soon_leaves_the_request_unfinished() {
    let redlock = Redlock::in_memory();
    let work = Work::ungated();
    let inside = work.clone();
    let handler = move || async move {
        let guard = redlock.lock("k").await?;
        inside.done.fetch_add(1, Ordering::SeqCst);
        guard.ensure(Duration::from_hours(1))?;
        Ok::<_, Rejection>(StatusCode::CREATED)
    };
    let app = Router::new().route("/", any(handler)).layer(once(&Store::default()));

    for status in [500, 409] {
        assert_eq!(send(&app, keyed("k"), "").await.status(), status);
    }

    assert_eq!(work.times(), 1);
}

#[tokio::test]
async fn the_rejection_of_a_first_lock_after_work_is_stored() {
    let redlock = Redlock::in_memory();
    let work = Work::ungated();
    let inside = work.clone();
    let handler = move |scope: LockScope| async move {
        inside.done.fetch_add(1, Ordering::SeqCst);
        scope.lock("ledger").await.map_err(Rejection::after_work)?;
        Ok::<_, Rejection>(StatusCode::CREATED)
    };
    let layer = RedlockLayer::scope_only(redlock.clone());
    let app = Router::new().route("/", any(handler)).layer(layer).layer(once(&Store::default()));

    let _held = redlock.lock("ledger").await.unwrap();
    for replayed in [false, true] {
        let answer = send(&app, keyed("k"), "").await;
        assert_eq!(answer.status(), StatusCode::LOCKED);
        assert_eq!(is_replayed(&answer), replayed);
    }

    assert_eq!(work.times(), 1);
}

#[tokio::test]
async fn a_stale_token_that_the_handler_rejects_is_stored() {
    let handler = || async { Err::<(), _>(Rejection::stale_token()) };
    let app = Router::new().route("/", any(handler)).layer(once(&Store::default()));
    for replayed in [false, true] {
        let stale = send(&app, keyed("k"), "").await;
        assert_eq!(stale.status(), StatusCode::PRECONDITION_FAILED);
        assert_eq!(is_replayed(&stale), replayed);
    }
}

#[derive(serde::Deserialize)]
struct Account(String);

impl LockResource for Account {
    fn lock_key(&self) -> Key {
        Key::hashed(&self.0)
    }
}

#[tokio::test]
async fn the_rejection_of_a_locked_argument_is_not_stored() {
    let handler = |_: Locked<Path<Account>>| async { StatusCode::CREATED };
    let store = Store::default();
    let app = |redlock| {
        let scope = RedlockLayer::scope_only(redlock);
        Router::new().route("/{account}", any(handler)).layer(scope).layer(once(&store))
    };
    let request = || Request::post("/alice").header("idempotency-key", "k");
    let closed = Redlock::in_memory();
    closed.shutdown(Duration::ZERO).await;
    let redlock = Redlock::in_memory();

    let held = redlock.lock("alice").await.unwrap();
    for (app, refused) in [(app(closed), 503), (app(redlock.clone()), 423)] {
        let answer = send(&app, request(), "").await;
        assert_eq!(answer.status(), refused);
        assert!(!is_replayed(&answer));
    }

    held.release().await;
    let answer = send(&app(redlock), request(), "").await;
    assert_eq!(answer.status(), StatusCode::CREATED);
    assert!(!is_replayed(&answer));
}

#[tokio::test]
async fn the_rejection_of_an_inner_lock_layer_is_not_stored() {
    let redlock = Redlock::in_memory();
    let work = Work::ungated();
    let below = RedlockLayer::new(redlock.clone(), |_: &_| "account");
    let inside = work.clone();
    let handler = move |request: Request<Body>| async move { inside.handle(request).await };
    let app = Router::new().route("/", any(handler)).layer(below).layer(once(&Store::default()));

    let held = redlock.lock("account").await.unwrap();
    assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::LOCKED);

    held.release().await;
    assert_eq!(text(send(&app, keyed("k"), "").await).await, "1");
}

#[tokio::test]
async fn the_rejection_of_an_inner_fence_layer_is_not_stored() {
    let work = Work::ungated();
    let fence = FenceLayer::new(MemoryFences::new(), |_: &_| "account");
    let inside = work.clone();
    let handler = move |request: Request<Body>| async move { inside.handle(request).await };
    let app = Router::new().route("/", any(handler)).layer(fence).layer(once(&Store::default()));
    let with_token = |key: &str, token: &str| keyed(key).header("fencing-token", token);

    send(&app, with_token("another", "7"), "").await;

    for (request, status) in
        [(keyed("k"), 428), (with_token("k", "6"), 412), (with_token("k", "7"), 201)]
    {
        assert_eq!(send(&app, request, "").await.status(), status);
    }
}

/// Otherwise the charge before it would be repeated.
#[tokio::test]
async fn the_rejection_of_another_service_that_a_handler_passes_on_is_stored() {
    let redlock = Redlock::in_memory();
    let ledger = |layer| Router::new().route("/", any(async || StatusCode::CREATED)).layer(layer);
    let _held = redlock.lock("ledger").await.unwrap();
    let locked = ledger(RedlockLayer::new(redlock.clone(), |_: &_| "ledger"));
    let discards = async |record: PendingRecord| record.discard(Response::new(Body::empty()));
    let discards = Router::new().route("/", any(discards)).layer(once(&Store::default()));
    let without_key = Router::new().route("/", any(async || ())).layer(once(&Store::default()));

    for (service, key, status) in [(locked, "k", 423), (discards, "k", 200), (without_key, "", 400)]
    {
        let work = Work::ungated();
        let inside = work.clone();
        let pay = move || async move {
            inside.done.fetch_add(1, Ordering::SeqCst);
            send(&service, keyed(key), "").await
        };
        let app = Router::new().route("/", any(pay)).layer(once(&Store::default()));

        for replayed in [false, true] {
            let answer = send(&app, keyed("k"), "").await;
            assert_eq!(answer.status(), status);
            assert_eq!(is_replayed(&answer), replayed);
        }

        assert_eq!(work.times(), 1, "{status}");
    }
}

#[tokio::test(start_paused = true)]
async fn handlers_lock_with_the_settings_of_the_redlock_layer_around_the_record() {
    let redlock = Redlock::in_memory();
    let withdraw = async |scope: LockScope| {
        scope.lock("account").await?;
        tokio::time::sleep(Duration::from_secs(1)).await;
        Ok::<_, Rejection>(StatusCode::CREATED)
    };
    let around = RedlockLayer::scope_only(redlock).wait(Duration::from_secs(2));
    let app = Router::new().route("/", any(withdraw)).layer(once(&Store::default())).layer(around);

    let (one, other) = tokio::join!(send(&app, keyed("1"), ""), send(&app, keyed("2"), ""));

    assert_eq!((one.status(), other.status()), (StatusCode::CREATED, StatusCode::CREATED));
}

#[tokio::test]
async fn the_rejection_of_a_lock_of_the_layer_around_the_record_is_not_stored() {
    let redlock = Redlock::in_memory();
    let withdraw = async |scope: LockScope| scope.lock("account").await.map(drop);
    let around = RedlockLayer::scope_only(redlock.clone());
    let app = Router::new().route("/", any(withdraw)).layer(once(&Store::default())).layer(around);

    let held = redlock.lock("account").await.unwrap();
    for _ in 0..2 {
        let locked = send(&app, keyed("k"), "").await;
        assert_eq!(locked.status(), StatusCode::LOCKED);
        assert!(!is_replayed(&locked));
    }

    held.release().await;
    assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::OK);
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_an_inner_layer_stops_for_its_lost_lock_is_not_run_again() {
    let redlock = Redlock::in_memory();
    let work = Work::default();
    let thief = redlock.clone();
    let inside = work.clone();
    let handler = move |scope: LockScope| async move {
        inside.done.fetch_add(1, Ordering::SeqCst);
        let lease = scope.leases().pop().unwrap();
        thief.unlock(lease.key(), lease.token()).await.unwrap();
        inside.gate.pass().await;
    };
    let below = RedlockLayer::new(redlock, |_: &_| "account");
    let below = below.ttl(Duration::from_secs(3)).unwrap();
    let app = Router::new().route("/", any(handler)).layer(below).layer(once(&Store::default()));

    for kind in ["lock-lost", "outcome-unknown"] {
        let refused = problem(send(&app, keyed("k"), "").await).await;
        assert_eq!(refused["type"], format!("https://docs.rs/tower-redlock/#{kind}"));
        tokio::time::sleep(crate::support::AFTER_CANCELLATION).await;
    }

    assert_eq!(work.times(), 1);
}

#[tokio::test]
async fn the_lock_lost_response_of_an_inner_layer_is_not_stored_if_the_handler_has_not_run() {
    let redlock = Redlock::in_memory();
    let store = Store::default();
    let work = Work::ungated();
    let below = RedlockLayer::new(redlock.clone(), |_: &_| "account");
    let no_permits = Arc::new(Semaphore::new(0));
    let limit = GlobalConcurrencyLimitLayer::with_semaphore(no_permits);
    let inside = work.clone();
    let handler = move |request: Request<Body>| async move { inside.handle(request).await };
    let layers = ServiceBuilder::new().layer(once(&store)).layer(below).layer(limit);
    let app = Router::new().route("/", any(handler).layer(layers));

    let close = async {
        eventually(HANG, "the inner lock is held", async || {
            redlock.inspect("account").await.unwrap().held
        })
        .await;
        redlock.shutdown(Duration::ZERO).await
    };
    let (lost, _) = tokio::join!(send(&app, keyed("k"), ""), close);

    assert_eq!(problem(lost).await["type"], "https://docs.rs/tower-redlock/#lock-lost");
    assert_eq!(work.times(), 0);
    assert!(format!("{store:?}").contains("len: 0"), "{store:?}");
}

#[test]
fn a_detached_inner_handler_that_its_runtime_drops_stays_unfinished() {
    let runtime = || tokio::runtime::Runtime::new().unwrap();
    let work = Work::default();
    let below = RedlockLayer::new(Redlock::in_memory(), |_: &_| "account");
    // The outer lock is not detached, so that it outlives the runtime of the inner handler.
    let once = once(&Store::default())
        .lock(|lock| Ok(lock.on_disconnect(Disconnect::Cancel).on_lost(Lost::Continue)))
        .unwrap();
    let recovery = once.recovery();
    let inside = work.clone();
    let handler = move |_: Request<Body>| async move {
        inside.done.fetch_add(1, Ordering::SeqCst);
        inside.gate.pass().await;
    };

    let app = Router::new()
        .route("/", any(handler))
        .layer(below.on_disconnect(Disconnect::Detach))
        .layer(once);

    let first = runtime();
    let second = runtime();

    // Not by `send`, whose timeout would end with the first runtime.
    let request = keyed("k").body(Body::empty()).unwrap();
    let mut answer = Box::pin(app.clone().oneshot(request));
    first.block_on(async {
        tokio::select! {
            _ = &mut answer => panic!("the handler is at the gate"),
            () = work.gate.entered() => {}
        }
    });
    first.shutdown_timeout(HANG);
    let cancelled = second.block_on(answer).unwrap();

    assert_eq!(cancelled.status(), StatusCode::INTERNAL_SERVER_ERROR);
    assert!(!is_replayed(&cancelled));

    let cancelled = second.block_on(problem(cancelled));
    assert_eq!(cancelled["type"], "https://docs.rs/tower-redlock/#closing");

    work.gate.open();
    let again = second.block_on(send(&app, keyed("k"), ""));
    assert!(again.status().is_client_error());
    assert_eq!(second.block_on(recovery.unfinished(9)).unwrap().len(), 1);
    assert_eq!(work.times(), 1);
}

#[tokio::test]
async fn after_an_error_of_the_inner_service_the_outcome_is_unknown() {
    let done = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&done);
    let service = tower::service_fn(move |_: Request<_>| {
        count.fetch_add(1, Ordering::SeqCst);
        async { Err::<Response, _>(io::Error::other("cut off")) }
    });
    let service = once(&Store::default()).layer(service);
    let send = || service.clone().oneshot(keyed("k").body(Body::from(Bytes::new())).unwrap());

    assert_eq!(send().await.unwrap_err().to_string(), "cut off");
    assert_eq!(send().await.unwrap().status(), StatusCode::CONFLICT);
    assert_eq!(done.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn the_404_of_a_handler_and_other_answers_of_a_fallback_are_stored() {
    let missing = async || StatusCode::NOT_FOUND;
    let passed_on = async || StatusCode::METHOD_NOT_ALLOWED;
    let routes = Router::new().route("/", post(missing));

    let plain = once(&Store::default()).layer(routes.clone());
    for (app, path, status) in [
        (routes.clone().layer(once(&Store::default())), "/", 404),
        (routes.clone().route_layer(once(&Store::default())), "/", 404),
        (Router::new().route("/", post(passed_on)).layer(once(&Store::default())), "/", 405),
        (Router::new().nest("/v1", routes).layer(once(&Store::default())), "/v1", 404),
        (Router::new().fallback(async || "done").layer(once(&Store::default())), "/", 200),
    ] {
        for replayed in [false, true] {
            let request = Request::post(path).header("idempotency-key", "k");
            let answer = send(&app, request, "").await;
            assert_eq!(answer.status(), status);
            assert_eq!(is_replayed(&answer), replayed);
        }
    }

    for replayed in [false, true] {
        let answer = plain.clone().oneshot(keyed("k").body(Body::empty()).unwrap()).await.unwrap();
        assert_eq!(answer.headers().contains_key(REPLAYED), replayed);
    }
}

#[tokio::test]
async fn successes_and_refusals_are_replayed() {
    let work = Work::ungated();
    let app = work.app(once(&Store::default()).shared_between_callers());

    for status in [
        "200", "201", "303", "400", "401", "402", "403", "404", "409", "413", "422", "423", "425",
        "429",
    ] {
        let request = || keyed(status).header("answer", status);

        let first = send(&app, request(), "").await;
        let again = send(&app, request(), "").await;

        assert_eq!((first.status().as_str(), again.status().as_str()), (status, status));
        assert_eq!(first.headers()["number"], again.headers()["number"]);
        assert!(!is_replayed(&first) && is_replayed(&again), "{status}");
        assert!(first.headers().contains_key(header::SET_COOKIE));
        assert!(!again.headers().contains_key(header::SET_COOKIE), "credentials are not replayed");
        assert_eq!(text(first).await, text(again).await);
    }

    let done = work.times();
    let successes =
        work.app(once(&Store::default()).record_if(|answer| answer.status.is_success()));

    for _ in 0..2 {
        let answer = send(&successes, keyed("k").header("answer", "500"), "").await;
        assert!(!is_replayed(&answer));
        assert!(!answer.headers().contains_key(EXPIRES_IN));
    }

    assert_eq!(work.times(), done + 2);
}
