//! `POST /demo/accounts/{id}/refill` lets a visitor start over with an account that has run out.

use axum::Json;
use axum::extract::{Path, State};

use crate::app::App;
use crate::extract::Name;
use crate::problem::Result;
use crate::store::{Account, Store, account, book, in_time};

/// The balance with which each account begins.
const FULL_CENTS: i64 = 100_000;

pub(super) async fn run(app: State<App>, Path(id): Path<Name>) -> Result<Json<Account>> {
    in_time(refill(&app.store, &id)).await.map(Json)
}

/// Books the missing money as a deposit, so that the ledger still adds up to the balance.
async fn refill(store: &Store, id: &str) -> Result<Account> {
    let mut transaction = store.lock_account(id).await?;
    let before = account(&mut *transaction, id).await?;
    let missing_cents = FULL_CENTS - before.balance_cents;
    if missing_cents > 0 {
        book(&mut transaction, id, -missing_cents, None).await?;
    }
    let after = account(&mut *transaction, id).await?;
    transaction.commit().await?;
    Ok(after)
}
