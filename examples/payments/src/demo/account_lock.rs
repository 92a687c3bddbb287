//! `POST /demo/accounts/{id}/withdrawals`: the simplest use of the library, one lock per account.
//!
//! The lock rejects a second withdrawal while the first one runs. It does not recognize a request
//! that is repeated later, so the real route in `accounts.rs` also requires an idempotency key.

use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::response::Response;
use axum::routing::post;
use redlock_core::LockError;
use tokio::time::sleep;
use tower_redlock::{LockScope, Redlock, RedlockLayer, key};

use crate::accounts::{Withdrawal, fence};
use crate::app::App;
use crate::extract::{JsonObject, Name, Tenant, check_amount};
use crate::problem::Result;
use crate::store::{NewPayment, in_time};

/// A withdrawal sleeps for this time in place of slow work, so that a second request arrives while
/// the account is locked.
const WORK: Duration = Duration::from_secs(1);

pub(super) fn routes(redlock: &Redlock) -> Result<Router<App>, LockError> {
    // ANCHOR: account_lock
    // Each account has its own lock. The key comes from `{id}` in the path.
    let account = key::path_params(|id: Name| format!("account:{id}"));
    let lock = RedlockLayer::new(redlock.clone(), account);
    // A withdrawal finishes even if its client disconnects.
    let lock = lock.finish_within(Duration::from_secs(60))?;
    let route = post(withdraw).route_layer(lock);
    Ok(Router::new().route("/demo/accounts/{id}/withdrawals", route))
    // ANCHOR_END: account_lock
}

async fn withdraw(
    State(App { store, feed, .. }): State<App>,
    Path(id): Path<Name>,
    Tenant(tenant): Tenant,
    scope: LockScope,
    JsonObject(Withdrawal { amount_cents }): JsonObject<Withdrawal>,
) -> Result<Response> {
    check_amount(amount_cents)?;
    let fence = fence(scope.leases().pop().and_then(|lease| lease.fencing_token()))?;
    let key = format!("account:{id}");
    let shown = NewPayment { account: id.clone(), amount_cents };
    let _shown = scope.leases().pop().map(|lease| feed.show_lock(tenant, key, shown, lease));
    sleep(WORK).await;
    in_time(store.withdraw(None, &id, amount_cents, fence)).await
}
