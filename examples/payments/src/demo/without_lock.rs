//! `POST /demo/payments-without-lock`: the bug that the lock prevents. Do not copy this file.
//!
//! The handler checks whether a request was paid before, and charges the account if it was not.
//! That works for requests that arrive one after the other. Requests that arrive together all pass
//! the check, and each of them charges the account.

use axum::extract::State;
use axum::http::StatusCode;
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Json, Router};
use sqlx::{query, query_as};
use tower_redlock::idempotency::REPLAYED;
use uuid::Uuid;

use crate::app::App;
use crate::extract::{IdempotencyKey, JsonObject, check_amount};
use crate::problem::{Problem, Result};
use crate::provider::Faults;
use crate::store::{NewPayment, Payment, Store, book, check_balance, in_time};
use crate::telemetry;

pub(super) const PATH: &str = "/demo/payments-without-lock";

pub(super) fn routes(app: &App) -> Router<App> {
    Router::new().route(PATH, post(pay).layer(from_fn_with_state(app.clone(), telemetry::record)))
}

async fn pay(
    State(App { store, provider, .. }): State<App>,
    key: IdempotencyKey,
    faults: Faults,
    JsonObject(new): JsonObject<NewPayment>,
) -> Result<Response> {
    check_amount(new.amount_cents)?;
    // ANCHOR: without_lock
    if let Some(earlier) = in_time(find(&store, &key)).await? {
        return Ok(replay(earlier));
    }
    // THE BUG: until the first request has saved its payment, every
    // duplicate passes the check above, and charges the account too.
    let payment = with_new_id(&new);
    let is_charged = provider.charge(&payment, faults).await?;
    if is_charged {
        in_time(save(&store, &key, &payment)).await?;
    }
    // ANCHOR_END: without_lock
    if !is_charged {
        return Err(Problem::declined(&payment.account));
    }
    Ok((StatusCode::CREATED, Json(payment)).into_response())
}

fn with_new_id(new: &NewPayment) -> Payment {
    Payment {
        payment_id: format!("pay_{}", Uuid::now_v7().simple()),
        account: new.account.to_string(),
        amount_cents: new.amount_cents,
        status: "charged".into(),
    }
}

fn replay(payment: Payment) -> Response {
    (StatusCode::CREATED, [(REPLAYED, "true")], Json(payment)).into_response()
}

/// Returns the prefix for the `record` column of a payment without a lock. That column is unique,
/// so the idempotency key alone would prevent the second booking that this demo has to show. Each
/// payment therefore fills the column with this prefix and its own id. No record of
/// `POST /payments` begins with such a prefix.
fn prefix(IdempotencyKey { tenant, key }: &IdempotencyKey) -> String {
    format!("without-lock:{tenant}:{key:?}:")
}

async fn find(store: &Store, key: &IdempotencyKey) -> Result<Option<Payment>, sqlx::Error> {
    let first = query_as(
        "SELECT id AS payment_id, account, amount_cents, status FROM payments
         WHERE record = $1 || id ORDER BY id LIMIT 1",
    );
    first.bind(prefix(key)).fetch_optional(&store.pool).await
}

async fn save(store: &Store, key: &IdempotencyKey, payment: &Payment) -> Result<()> {
    let Payment { payment_id, account, amount_cents, .. } = payment;
    let mut transaction = store.lock_account(account).await?;
    check_balance(&mut transaction, account, *amount_cents).await?;
    let insert = query(
        "INSERT INTO payments (id, record, account, amount_cents, status)
         VALUES ($1, $2, $3, $4, 'charged')",
    );
    let insert = insert.bind(payment_id).bind(prefix(key) + payment_id);
    insert.bind(account).bind(amount_cents).execute(&mut *transaction).await?;
    book(&mut transaction, account, *amount_cents, Some(payment_id)).await?;
    Ok(transaction.commit().await?)
}
