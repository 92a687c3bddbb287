//! How long a locked argument keeps its lock, and the response if it gets none.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Path;
use axum::response::IntoResponse;
use axum::routing::post;
use http::{Request, StatusCode};
use redlock_core::{Key, Redlock};
use serde::Deserialize;
use tower_redlock::extract::LockedRejection;
use tower_redlock::layer::RejectionKind;
use tower_redlock::{LockResource, LockScope, Locked, RedlockLayer};

use crate::support::{problem, send};
use crate::{AccountId, is_held};

#[tokio::test(start_paused = true)]
async fn dropping_a_locked_argument_does_not_release_its_lock() {
    let redlock = Redlock::in_memory();
    let inspected = redlock.clone();
    let kept = Arc::new(std::sync::Mutex::new(None));
    let keep = Arc::clone(&kept);
    let handler = move |account: Locked<Path<AccountId>>, scope: LockScope| async move {
        assert_eq!(account.0.0, "7");
        let remaining = account.lease().unwrap().remaining();
        let below_its_ttl = Duration::from_secs(6)..Duration::from_secs(7);
        assert!(below_its_ttl.contains(&remaining), "the lock has the TTL of the resource");
        keep.lock().unwrap().replace((account.clone_lease(), scope));
        drop(account);
        is_held(&inspected, "account:7").await.to_string()
    };
    let app = Router::new()
        .route("/accounts/{id}", post(handler))
        .layer(RedlockLayer::scope_only(redlock.clone()));

    for _ in 0..2 {
        let response = send(app.clone(), Request::post("/accounts/7")).await;
        assert_eq!(crate::support::text(response).await, "true");
        assert!(!is_held(&redlock, "account:7").await);
    }

    let (lease, scope) = kept.lock().unwrap().take().unwrap();
    assert!(lease.remaining().is_zero());

    let late = scope.lock("account:7").await.unwrap_err();
    assert_eq!(late.kind(), RejectionKind::Lost, "the request has ended");
    assert!(!is_held(&redlock, "account:7").await);
}

trait CloneLease {
    fn clone_lease(&self) -> redlock_core::Lease;
}

impl<R: LockResource> CloneLease for Locked<R> {
    fn clone_lease(&self) -> redlock_core::Lease {
        self.lease().unwrap().clone()
    }
}

#[tokio::test]
async fn a_locked_argument_is_423_if_contended_and_400_if_its_path_is_invalid() {
    let redlock = Redlock::in_memory();
    let _held = redlock.lock("account:7").await.unwrap();
    #[derive(Deserialize)]
    struct Number(#[expect(dead_code)] u32);
    impl LockResource for Number {
        fn lock_key(&self) -> Key {
            Key::hashed("number")
        }
    }

    let app = Router::new()
        .route("/accounts/{id}", post(|_: Locked<Path<AccountId>>| async {}))
        .route("/numbers/{id}", post(|_: Locked<Path<Number>>| async {}))
        .layer(RedlockLayer::scope_only(redlock));

    assert_eq!(send(app.clone(), Request::post("/accounts/7")).await.status(), StatusCode::LOCKED);
    assert_eq!(send(app.clone(), Request::post("/accounts/8")).await.status(), StatusCode::OK);
    assert_eq!(send(app, Request::post("/numbers/x")).await.status(), StatusCode::BAD_REQUEST);
}

#[tokio::test]
async fn a_locked_argument_without_a_layer_is_500_and_names_the_layer() {
    for handler in [post(|_: Locked<Path<AccountId>>| async {}), post(|_: LockScope| async {})] {
        let app: Router = Router::new().route("/{id}", handler);
        let response = send(app, Request::post("/7")).await;
        assert_eq!(response.status(), StatusCode::INTERNAL_SERVER_ERROR);
        let detail = problem(response).await["detail"].to_string();
        assert!(detail.contains("tower_redlock::RedlockLayer"), "{detail}");
    }
}

#[tokio::test]
async fn a_handler_can_handle_the_rejection_of_its_locked_argument() {
    let redlock = Redlock::in_memory();
    let _held = redlock.lock("account:7").await.unwrap();
    type Outcome =
        Result<Locked<Path<AccountId>>, LockedRejection<axum::extract::rejection::PathRejection>>;

    let handler = |account: Outcome| async {
        match account {
            Err(LockedRejection::Lock(rejection)) => {
                format!("{:?}", rejection.kind()).into_response()
            }
            other => other.map(|_| ()).into_response(),
        }
    };
    let app = Router::new().route("/{id}", post(handler)).layer(RedlockLayer::scope_only(redlock));

    assert_eq!(crate::support::text(send(app, Request::post("/7")).await).await, "Locked");
}
