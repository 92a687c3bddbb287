//! `GET /accounts/{id}`, `GET /accounts/{id}/ledger` and `POST /accounts/{id}/withdrawals`.

use axum::Json;
use axum::extract::{Path, State};
use axum::response::Response;
use redlock_core::FencingToken;
use serde::Deserialize;
use tower_redlock::idempotency::PendingRecord;
use tower_redlock::{Key, LockResource, Locked};

use crate::app::App;
use crate::extract::{JsonObject, Name, check_amount};
use crate::problem::{Problem, Result};
use crate::store::{Account, Entry, account, in_time};

/// Accounts are the only resource that this service locks by name.
impl LockResource for Name {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("account:{self}"))
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Withdrawal {
    pub(crate) amount_cents: i64,
}

pub(crate) async fn show(app: State<App>, Path(id): Path<Name>) -> Result<Json<Account>> {
    in_time(account(&app.store.pool, &id)).await.map(Json)
}

pub(crate) async fn ledger(app: State<App>, Path(id): Path<Name>) -> Result<Json<Vec<Entry>>> {
    in_time(app.store.ledger(&id)).await.map(Json)
}

/// Withdraws money from an account. The `account` argument locks the account until the response is
/// ready. The store saves the `record` with the withdrawal, so that a repeated request is not
/// booked again.
// ANCHOR: locked_argument
pub(crate) async fn withdraw(
    State(App { store, .. }): State<App>,
    account: Locked<Path<Name>>,
    record: PendingRecord,
    JsonObject(Withdrawal { amount_cents }): JsonObject<Withdrawal>,
) -> Result<Response> {
    check_amount(amount_cents)?;
    let fence = fence(account.fencing_token())?;
    in_time(store.withdraw(Some(&record), &account, amount_cents, fence)).await
}
// ANCHOR_END: locked_argument

/// Converts the fencing token of a lock to the type of the `fence` column.
pub(crate) fn fence(token: Option<FencingToken>) -> Result<i64> {
    let no_token = "the lock of this request has no fencing token, which the store needs";
    let fence = token.and_then(|token| i64::try_from(token.get()).ok());
    fence.ok_or_else(|| Problem::internal(no_token))
}
