//! Each advice that adds or moves a layer, in a service with authentication and a middleware that
//! commits. The orders that the manual forbids show that the service can lose an update.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::extract::{Path, Request, State};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::routing::{get, post};
use axum::{Extension, Router, body::Body, response::Response};
use futures_util::future::join_all;
use http::{Method, StatusCode, header::AUTHORIZATION, request::Parts};
use redlock_core::{Key, Redlock};
use tokio::time::{sleep, timeout};
use tower::{ServiceExt, limit::GlobalConcurrencyLimitLayer};
use tower_redlock::idempotency::{EventId, IdempotencyLayer};
use tower_redlock::layer::{Disconnect, OnUnavailable};
use tower_redlock::read_body::ReadBodyLayer;
use tower_redlock::{LockResource, Locked, RedlockLayer, key};

use self::Layer::*;
use super::MINUTE;
use crate::Store;

const COMMIT_TIME: Duration = Duration::from_secs(2);
const HOUR: Duration = Duration::from_hours(1);

type Balance = Arc<AtomicU64>;

/// The balance that a handler has written in its transaction.
#[derive(Clone)]
struct Uncommitted(u64);

#[derive(Clone)]
struct User;

#[derive(serde::Deserialize)]
struct Account(u64);

impl LockResource for Account {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("account:{}", self.0))
    }
}

async fn authenticate(mut request: Request, next: Next) -> Result<Response, StatusCode> {
    if !request.headers().contains_key(AUTHORIZATION) {
        return Err(StatusCode::UNAUTHORIZED);
    }
    request.extensions_mut().insert(User);
    Ok(next.run(request).await)
}

async fn commit(State(balance): State<Balance>, request: Request, next: Next) -> Response {
    let mut response = next.run(request).await;
    if let Some(Uncommitted(written)) = response.extensions_mut().remove() {
        // As in a database, a commit that was sent finishes even if this future is dropped.
        let sent = tokio::spawn(async move {
            sleep(COMMIT_TIME).await;
            balance.store(written, Ordering::SeqCst);
        });
        sent.await.unwrap();
    }
    response
}

async fn deposit(State(balance): State<Balance>) -> Extension<Uncommitted> {
    Extension(Uncommitted(balance.load(Ordering::SeqCst) + 1))
}

#[derive(Clone, Copy, Debug)]
enum Layer {
    Commit,
    /// `scope_only` with the default for a disconnect.
    DefaultScope,
    /// `scope_only` with `Disconnect::Cancel`.
    CancelledScope,
    /// `scope_only` with `Disconnect::Detach`, and without a limit.
    UnlimitedScope,
    /// `scope_only` with `finish_within` of a minute, which the following lock layers have too.
    Scope,
    Tenant,
    RunUnlocked,
    Permits,
    Session,
    AccountKey,
    /// `scope_only` with `finish_within` of an hour.
    PatientScope,
    /// A lock on the account with the default for a disconnect.
    DefaultAccountKey,
    /// A lock on the account with `Disconnect::Cancel`.
    CancelledAccountKey,
    Once,
    /// An `IdempotencyLayer` whose key the clients don't send.
    OptionalOnce,
    Webhooks,
    ReadBody,
    ConcurrencyLimit,
}

impl Layer {
    fn around(self, app: Router, redlock: &Redlock, balance: &Balance) -> Router {
        let finishing = |lock: RedlockLayer| lock.wait(HOUR).finish_within(MINUTE).unwrap();
        let constant = |key: &'static str| RedlockLayer::new(redlock.clone(), move |_: &Parts| key);
        let tenant = key::extension(|_: &User| "acme");
        let scope = RedlockLayer::scope_only(redlock.clone()).wait(HOUR);
        let once = IdempotencyLayer::new(redlock.clone(), Store::default())
            .caller(key::extension(|_: &User| "alice"))
            .wait(HOUR);
        match self {
            Commit => app.route_layer(from_fn_with_state(balance.clone(), commit)),
            DefaultScope => app.route_layer(scope),
            CancelledScope => app.route_layer(scope.on_disconnect(Disconnect::Cancel)),
            UnlimitedScope => app.route_layer(scope.on_disconnect(Disconnect::Detach)),
            Scope => app.route_layer(finishing(scope)),
            Tenant => app.route_layer(finishing(scope).tenant(tenant)),
            RunUnlocked => {
                app.route_layer(finishing(scope).on_unavailable(OnUnavailable::RunUnlocked))
            }
            Permits => app.route_layer(finishing(constant("provider:acme")).permits(5).unwrap()),
            Session => app.route_layer(finishing(constant("session:alice"))),
            AccountKey => app.route_layer(finishing(constant("account:7"))),
            PatientScope => app.route_layer(scope.finish_within(HOUR).unwrap()),
            DefaultAccountKey => app.route_layer(constant("account:7").wait(HOUR)),
            CancelledAccountKey => {
                app.route_layer(constant("account:7").wait(HOUR).on_disconnect(Disconnect::Cancel))
            }
            Once => app.route_layer(once),
            OptionalOnce => app.route_layer(once.key_field("key").optional()),
            Webhooks => app.route_layer(once.webhooks(EventId::field("id"))),
            ReadBody => app.route_layer(ReadBodyLayer::new(1024, MINUTE)),
            ConcurrencyLimit => app.route_layer(GlobalConcurrencyLimitLayer::new(10)),
        }
    }
}

struct Bank {
    app: Router,
    balance: Balance,
}

impl Bank {
    /// The layers are listed from the outside in, and authentication is outside of all of them. A
    /// `POST` takes `Locked`, unless a layer locks the account. A `GET` is slow, and locks nothing.
    fn new(layers: &[Layer]) -> Self {
        let redlock = Redlock::in_memory();
        let balance = Balance::default();
        let locked = async |_: Locked<Path<Account>>, state: State<Balance>| deposit(state).await;
        let slow = async |state: State<Balance>| {
            sleep(5 * MINUTE).await;
            deposit(state).await
        };
        let has_key = layers
            .iter()
            .any(|layer| matches!(layer, AccountKey | DefaultAccountKey | CancelledAccountKey));
        let route = if has_key { post(deposit) } else { post(locked) };
        let route = route.merge(get(slow));
        let mut app = Router::new().route("/{account}", route).with_state(balance.clone());
        for layer in layers.iter().rev() {
            app = layer.around(app, &redlock, &balance);
        }
        Self { app: app.route_layer(from_fn(authenticate)), balance }
    }

    async fn deposit(&self, method: Method, id: u64) {
        let request = Request::builder().method(method).uri("/7");
        let request = request.header(AUTHORIZATION, "Bearer demo").header("idempotency-key", id);
        let request = request.body(Body::from(format!(r#"{{"id":"{id}"}}"#))).unwrap();
        let response = self.app.clone().oneshot(request).await.unwrap();
        assert_eq!(response.status(), 200);
    }

    async fn final_balance(&self) -> u64 {
        sleep(HOUR).await;
        self.balance.load(Ordering::SeqCst)
    }
}

async fn kept_of_20_at_once(layers: &[Layer]) -> u64 {
    let bank = Bank::new(layers);
    join_all((0..20).map(|id| bank.deposit(Method::POST, id))).await;
    bank.final_balance().await
}

async fn kept_of_2_if_the_first_client_leaves_during_its_commit(layers: &[Layer]) -> u64 {
    let bank = Bank::new(layers);
    timeout(COMMIT_TIME / 10, bank.deposit(Method::POST, 1)).await.unwrap_err();
    bank.deposit(Method::POST, 2).await;
    bank.final_balance().await
}

async fn commits_a_get_whose_client_leaves(layers: &[Layer]) -> bool {
    let bank = Bank::new(layers);
    timeout(MINUTE, bank.deposit(Method::GET, 1)).await.unwrap_err();
    bank.final_balance().await == 1
}

const ADVISED: &[&[Layer]] = &[
    &[DefaultScope, Commit],
    &[DefaultAccountKey, Commit],
    &[Once, DefaultAccountKey, Commit],
    &[OptionalOnce, DefaultScope, Commit],
    &[Scope, Commit],
    &[AccountKey, Commit],
    &[ReadBody, AccountKey, ConcurrencyLimit, Commit],
    &[Once, Commit],
    &[Once, AccountKey, Commit],
    &[AccountKey, Once, Commit],
    &[OptionalOnce, Scope, Commit],
    &[Webhooks, Scope, Commit],
    &[Once, Permits, Commit],
    &[Once, Permits, Tenant, Commit],
    &[Scope, Once, Tenant, Commit],
    &[Scope, RunUnlocked, Commit],
    &[Session, Once, Commit],
];

#[tokio::test(start_paused = true)]
async fn each_advised_order_keeps_20_of_20_deposits() {
    for layers in ADVISED {
        assert_eq!(kept_of_20_at_once(layers).await, 20, "{layers:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_advised_order_loses_an_update_if_a_client_leaves_during_the_commit() {
    for layers in ADVISED {
        let kept = kept_of_2_if_the_first_client_leaves_during_its_commit(layers).await;

        assert_eq!(kept, 2, "{layers:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_layer_inside_of_the_commit_loses_deposits_whatever_is_outside() {
    let forbidden: &[&[Layer]] = &[
        &[CancelledScope, Commit, Scope],
        &[Scope, Commit, Scope],
        &[Commit, Scope],
        &[Commit, AccountKey],
        &[Commit, Once],
        &[OptionalOnce, Commit, Scope],
        &[Webhooks, Commit, Scope],
        &[Once, Commit, Permits],
        &[Scope, Once, Commit, Tenant],
        &[Scope, Commit, RunUnlocked],
    ];
    for layers in forbidden {
        let kept = kept_of_20_at_once(layers).await;

        assert!(kept < 20, "{layers:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn with_cancel_outside_of_the_commit_only_a_disconnect_loses_an_update() {
    let cancelled: &[&[Layer]] =
        &[&[CancelledScope, Commit], &[CancelledAccountKey, Commit, Scope]];
    for layers in cancelled {
        assert_eq!(kept_of_20_at_once(layers).await, 20, "{layers:?}");

        let kept = kept_of_2_if_the_first_client_leaves_during_its_commit(layers).await;
        assert_eq!(kept, 1, "{layers:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_get_that_outlives_its_client_commits_with_a_larger_limit_or_outside_of_the_limit() {
    assert!(commits_a_get_whose_client_leaves(&[PatientScope, Commit]).await);
    assert!(commits_a_get_whose_client_leaves(&[UnlimitedScope, Commit]).await);
}

#[tokio::test(start_paused = true)]
async fn a_detach_layer_on_the_route_does_not_save_the_commit_of_a_get_that_outlives_its_client() {
    assert!(!commits_a_get_whose_client_leaves(&[Scope, Commit]).await);
    assert!(!commits_a_get_whose_client_leaves(&[Scope, Commit, UnlimitedScope]).await);
}
