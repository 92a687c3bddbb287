//! `POST /demo/payments-without-lock`: the bug that the lock prevents. Do not copy this file.
//!
//! The handler checks that a request was not paid before and that the balance covers it, and then
//! charges the account. That works for requests that arrive one after the other. Requests that
//! arrive together all pass the checks, and each of them charges the account.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use sqlx::{query, query_as, query_scalar};
use tower_redlock::idempotency::REPLAYED;
use uuid::Uuid;

use crate::app::App;
use crate::extract::{IdempotencyKey, JsonObject, Name, check_amount};
use crate::problem::{Problem, Result};
use crate::provider::DemoHeaders;
use crate::store::{NewPayment, Payment, Store, book, check_balance, in_time};
use crate::telemetry;

pub(super) const PATH: &str = "/demo/payments-without-lock";

pub(super) fn routes(app: &App) -> Router<App> {
    let record = from_fn_with_state(app.clone(), telemetry::record);
    Router::new()
        .route(PATH, post(pay).layer(record))
        .route("/demo/accounts/{id}/duplicates", get(duplicates))
}

async fn pay(
    State(App { store, provider, .. }): State<App>,
    key: IdempotencyKey,
    demo: DemoHeaders,
    JsonObject(new): JsonObject<NewPayment>,
) -> Result<Response> {
    check_amount(new.amount_cents)?;
    // ANCHOR: without_lock
    if let Some(earlier) = in_time(find(&store, &key)).await? {
        return Ok(replay(earlier));
    }
    in_time(check_funds(&store, &new)).await?;
    // THE BUG: until the first request has saved its payment, every
    // duplicate passes the checks above, and charges the account too.
    let payment = with_new_id(&new);
    let is_charged = provider.charge(&payment, demo).await?;
    if is_charged {
        in_time(save(&store, &key, &payment)).await?;
    }
    // ANCHOR_END: without_lock
    if !is_charged {
        return Err(Problem::declined(&payment.account));
    }
    Ok((StatusCode::CREATED, Json(payment)).into_response())
}

/// Returns the ids of the payments in an account's ledger that repeat an earlier entry's request.
async fn duplicates(app: State<App>, Path(id): Path<Name>) -> Result<Json<Vec<String>>> {
    // The copies of a request have the same `prefix` in the `record` column.
    let later_copies = query_scalar(
        "SELECT payment FROM (
             SELECT payment,
                    row_number() OVER (PARTITION BY replace(record, payment, '') ORDER BY ledger.id) AS place
             FROM ledger JOIN payments ON payments.id = payment
             WHERE ledger.account = $1 AND record LIKE 'without-lock:%'
         ) AS copies WHERE place > 1",
    );
    let ids = in_time(later_copies.bind(&*id).fetch_all(&app.store.pool)).await?;
    Ok(Json(ids))
}

/// Fails if the balance is too low. Unlike `Store::begin`, this reserves no money.
async fn check_funds(store: &Store, new: &NewPayment) -> Result<()> {
    let mut transaction = store.lock_account(&new.account).await?;
    check_balance(&mut transaction, &new.account, new.amount_cents).await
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
    check_balance(&mut transaction, account, *amount_cents).await.map_err(not_booked)?;
    let insert = query(
        "INSERT INTO payments (id, record, account, amount_cents, status)
         VALUES ($1, $2, $3, $4, 'charged')",
    );
    let insert = insert.bind(payment_id).bind(prefix(key) + payment_id);
    insert.bind(account).bind(amount_cents).execute(&mut *transaction).await?;
    book(&mut transaction, account, *amount_cents, Some(payment_id)).await?;
    Ok(transaction.commit().await?)
}

/// The failure of a booking after its charge. A 402 would tell the client that no money has moved.
fn not_booked(Problem { detail, .. }: Problem) -> Problem {
    let detail = format!("the provider has charged this payment, but it is not booked: {detail}");
    Problem::new(StatusCode::INTERNAL_SERVER_ERROR, detail)
}
