//! "Check the lock before a write" of the guide to keys: handlers that pause beyond their lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::routing::{MethodRouter, post};
use futures_util::FutureExt;
use http::{Request, StatusCode};
use redlock_core::{Key, Lease, Redlock, testing::Cluster};
use redlock_tests::assert_printed;
use tower_redlock::idempotency::{IdempotencyLayer, MemoryRecords};
use tower_redlock::layer::OnUnavailable;
use tower_redlock::{LockResource, LockScope, Locked, RedlockLayer, Rejection, key};

use crate::support::send;

/// The longest hold of an account.
const LIMIT: Duration = Duration::from_secs(2);
/// A pause that outlasts the account's lock, but not the lock of an idempotency key.
const PAUSE: Duration = Duration::from_secs(3);

#[derive(Clone, Default)]
struct Bank {
    /// For how long a load blocks its thread.
    pause: Duration,
    writes: Arc<AtomicUsize>,
}

impl Bank {
    async fn balance(&self, _account: u64) -> Result<i64, StatusCode> {
        tokio::time::advance(self.pause).now_or_never();
        Ok(100)
    }

    async fn set_balance(&self, _account: u64, _balance: i64) -> Result<(), StatusCode> {
        self.writes.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }
}

// The recipe begins.
async fn withdraw(
    State(bank): State<Bank>,
    scope: LockScope,
    Path(id): Path<u64>,
) -> axum::response::Result<()> {
    let lease = scope.lock(Key::hashed(format!("account:{id}"))).await?;
    let balance = bank.balance(id).await?;

    // Fail if nothing is locked, or if the lock may end before the write does.
    let lease = lease.ok_or(StatusCode::INTERNAL_SERVER_ERROR)?;
    if let Err(error) = lease.ensure(Duration::from_millis(500)) {
        tracing::error!(error = error.to_string(), id, "the lock may end before the write");
        return Err(Rejection::from(error).into());
    }
    bank.set_balance(id, balance - 10).await?;
    Ok(())
}
// The recipe ends.

/// The recipe, with a lease from elsewhere.
async fn withdraw_under(lease: Option<Lease>, bank: Bank) -> axum::response::Result<()> {
    let balance = bank.balance(7).await?;

    let lease = lease.ok_or(StatusCode::INTERNAL_SERVER_ERROR)?;
    lease.ensure(Duration::from_secs(1)).map_err(Rejection::from)?;
    bank.set_balance(7, balance - 10).await?;
    Ok(())
}

#[derive(serde::Deserialize)]
struct AccountId(u64);

impl LockResource for AccountId {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("account:{}", self.0))
    }
}

fn with_lease_of_argument() -> MethodRouter<Bank> {
    post(async |State(bank), account: Locked<Path<AccountId>>| {
        withdraw_under(account.lease().cloned(), bank).await
    })
}

fn with_lease_of_layer() -> MethodRouter<Bank> {
    post(async |State(bank), scope: LockScope| withdraw_under(scope.lease(), bank).await)
}

fn scope_only() -> RedlockLayer {
    RedlockLayer::scope_only(Redlock::in_memory()).finish_within(LIMIT).unwrap()
}

fn account_layer() -> RedlockLayer {
    let account = key::path_params(|id: u64| format!("account:{id}"));
    RedlockLayer::new(Redlock::in_memory(), account).finish_within(LIMIT).unwrap()
}

fn once() -> IdempotencyLayer<MemoryRecords> {
    IdempotencyLayer::new(Redlock::in_memory(), MemoryRecords::new()).shared_between_callers()
}

/// Returns each way of the guide to get the lease of the account, with its name.
fn advised_routes() -> [(&'static str, MethodRouter<Bank>); 7] {
    [
        ("scope.lock", post(withdraw).route_layer(scope_only())),
        ("scope.lock, recorded", post(withdraw).route_layer(scope_only()).route_layer(once())),
        (
            "scope.lock, recorded inside",
            post(withdraw).route_layer(once()).route_layer(account_layer()),
        ),
        ("argument", with_lease_of_argument().route_layer(scope_only())),
        (
            "argument, recorded",
            with_lease_of_argument().route_layer(scope_only()).route_layer(once()),
        ),
        ("layer", with_lease_of_layer().route_layer(account_layer())),
        ("layer, recorded", with_lease_of_layer().route_layer(account_layer()).route_layer(once())),
    ]
}

/// Sends one request whose load takes this long. Returns its status, and whether it has written.
async fn withdrawal(route: MethodRouter<Bank>, pause: Duration) -> (StatusCode, bool) {
    let bank = Bank { pause, ..Bank::default() };
    let app = Router::new().route("/{id}", route).with_state(bank.clone());
    let response = send(app, Request::post("/7").header("idempotency-key", "a")).await;
    (response.status(), bank.writes.load(Ordering::SeqCst) > 0)
}

#[test]
fn the_guide_has_the_check_that_is_tested() {
    assert_printed(include_str!("../../../src/guide/keys.md"), include_str!("checked_writes.rs"));
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_holds_its_lock_passes_the_check() {
    for (name, route) in advised_routes() {
        let (status, has_written) = withdrawal(route, Duration::ZERO).await;

        assert_eq!(status, StatusCode::OK, "{name}");
        assert!(has_written, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_pauses_beyond_its_lock_does_not_write() {
    for (name, route) in advised_routes() {
        let (status, has_written) = withdrawal(route, PAUSE).await;

        assert!(!has_written, "{name}");
        assert_eq!(status, StatusCode::INTERNAL_SERVER_ERROR, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_retry_after_a_failed_check_gets_its_500_again_or_a_409_if_the_lock_was_lost() {
    let almost_all = LIMIT - Duration::from_millis(250);
    let cases = [(almost_all, StatusCode::INTERNAL_SERVER_ERROR), (PAUSE, StatusCode::CONFLICT)];

    for (pause, status) in cases {
        let bank = Bank { pause, ..Bank::default() };
        let route = post(withdraw).route_layer(scope_only()).route_layer(once());
        let app = Router::new().route("/{id}", route).with_state(bank.clone());
        let request = || Request::post("/7").header("idempotency-key", "a");

        let first = send(app.clone(), request()).await;
        let retry = send(app, request()).await;

        assert_eq!(first.status(), StatusCode::INTERNAL_SERVER_ERROR, "{pause:?}");
        assert_eq!(retry.status(), status, "{pause:?}");
        assert_eq!(bank.writes.load(Ordering::SeqCst), 0, "{pause:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_handler_without_a_lease_does_not_write() {
    let cluster = Cluster::new(1);
    cluster.server(0).pause();
    let unlocked = RedlockLayer::new(cluster.redlock(), key::path())
        .on_unavailable(OnUnavailable::RunUnlocked);
    let routes = [
        ("the servers are down", post(withdraw).route_layer(unlocked)),
        ("no layer has a key", with_lease_of_layer().route_layer(scope_only())),
    ];

    for (name, route) in routes {
        let (status, has_written) = withdrawal(route, Duration::ZERO).await;

        assert!(!has_written, "{name}");
        assert_eq!(status, StatusCode::INTERNAL_SERVER_ERROR, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_lease_of_the_scope_misses_the_account_if_the_idempotency_key_is_locked_further_in() {
    let locks_in_handler = post(async |State(bank), scope: LockScope| {
        scope.lock("account:7").await.unwrap();
        withdraw_under(scope.lease(), bank).await
    });
    let routes = [
        ("scope.lock", locks_in_handler.route_layer(scope_only()).route_layer(once())),
        ("layer", with_lease_of_layer().route_layer(once()).route_layer(account_layer())),
    ];

    for (name, route) in routes {
        let (_, has_written) = withdrawal(route, PAUSE).await;

        assert!(has_written, "{name}");
    }
}
