//! The steps of `docs/integrate/replacing-idempotency-keys.md`: the versions of a service
//! before, during and after the switch, side by side on one PostgreSQL.

use std::time::Duration;

use axum::extract::State;
use axum::middleware::map_response;
use axum::response::{IntoResponse, Response};
use axum::{Router, routing::post};
use futures_util::future::join_all;
use http::header::SET_COOKIE;
use http::{HeaderMap, HeaderValue, StatusCode};
use redlock_core::Redlock;
use redlock_tests::{HANG, Postgres, assert_printed, eventually};
use sqlx::postgres::PgPoolOptions;
use sqlx::{PgConnection, PgPool, query, query_as, query_scalar, raw_sql};
use tower_redlock::idempotency::{IdempotencyLayer, PendingRecord};
use tower_redlock::records::SqlRecords;

use crate::support::{Gate, text};
use crate::{is_replayed, keyed, send};

const SCHEMA: &str = "
    CREATE TABLE payments (id BIGSERIAL PRIMARY KEY);
    CREATE TABLE own_keys (key TEXT PRIMARY KEY, body TEXT NOT NULL, receipt TEXT NOT NULL)";

/// The body of a payment that succeeds.
const ORDER: &str = "500 cents";
/// The body of a payment whose commit takes effect, and then reports an error.
const FAILING_COMMIT: &str = "500 cents, and the commit fails";
/// The response to the first payment in the database.
const RECEIPT: &str = "receipt 1";
const FLASH: &str = "flash=paid";

enum ApiError {
    InProgress,
    KeyReused,
    LookupFailed,
    CommitFailed,
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let status = match self {
            Self::InProgress => StatusCode::CONFLICT,
            Self::KeyReused => StatusCode::UNPROCESSABLE_ENTITY,
            Self::LookupFailed | Self::CommitFailed => StatusCode::INTERNAL_SERVER_ERROR,
        };
        status.into_response()
    }
}

struct Receipt(String);

impl IntoResponse for Receipt {
    fn into_response(self) -> Response {
        (StatusCode::CREATED, [(SET_COOKIE, FLASH)], self.0).into_response()
    }
}

#[derive(Clone)]
struct AppState {
    pool: PgPool,
    /// Each payment waits here, between its write and its commit.
    gate: Gate,
}

impl AppState {
    /// The service's own mechanism, which commits the key with the payment.
    async fn pay_once(&self, headers: &HeaderMap, body: &str) -> Result<Receipt, ApiError> {
        let key = headers["idempotency-key"].to_str().unwrap();
        let mut transaction = self.pool.begin().await.unwrap();
        if let Some(answer) = look_up(&mut transaction, key, body).await.transpose() {
            // A dropped transaction keeps its advisory lock for a moment, which a retry could meet.
            transaction.rollback().await.unwrap();
            return answer;
        }

        let receipt = self.book(&mut transaction).await;
        let write = query("INSERT INTO own_keys VALUES ($1, $2, $3)");
        write.bind(key).bind(body).bind(&receipt.0).execute(&mut *transaction).await.unwrap();
        transaction.commit().await.unwrap();
        answer_of_commit(body, receipt)
    }

    async fn book(&self, connection: &mut PgConnection) -> Receipt {
        let payment = query_scalar("INSERT INTO payments DEFAULT VALUES RETURNING id");
        let id: i64 = payment.fetch_one(connection).await.unwrap();
        self.gate.pass().await;
        Receipt(format!("receipt {id}"))
    }
}

/// Claims the key until the transaction ends, and returns the receipt that the key has already.
async fn look_up(
    connection: &mut PgConnection,
    key: &str,
    body: &str,
) -> Result<Option<Receipt>, ApiError> {
    let claim = query_scalar("SELECT pg_try_advisory_xact_lock(hashtext($1))").bind(key);
    let is_claimed: bool = claim.fetch_one(&mut *connection).await.unwrap();
    if !is_claimed {
        return Err(ApiError::InProgress);
    }

    let lookup = query_as("SELECT body, receipt FROM own_keys WHERE key = $1").bind(key);
    let row: Result<Option<(String, String)>, _> = lookup.fetch_optional(connection).await;
    match row {
        Ok(Some((first_body, _))) if first_body != body => Err(ApiError::KeyReused),
        Ok(row) => Ok(row.map(|(_, receipt)| Receipt(receipt))),
        Err(_) => Err(ApiError::LookupFailed),
    }
}

fn answer_of_commit(body: &str, receipt: Receipt) -> Result<Receipt, ApiError> {
    if body == FAILING_COMMIT { Err(ApiError::CommitFailed) } else { Ok(receipt) }
}

// The recipe begins.
async fn pay(
    State(state): State<AppState>,
    record: PendingRecord,
    headers: HeaderMap,
    body: String,
) -> Response {
    // Your code, unchanged: it looks the key up in your table, pays, and writes the key.
    match state.pay_once(&headers, &body).await {
        Ok(receipt) => receipt.into_response(),
        // This run has done nothing, so the retry may run the handler again.
        Err(error @ (ApiError::InProgress | ApiError::KeyReused | ApiError::LookupFailed)) => {
            record.discard(error.into_response())
        }
        // The payment may have been made, so no retry runs the handler.
        Err(error) => error.into_response(),
    }
}
// The recipe ends.

/// The handler before the switch.
async fn pay_without_discard(
    State(state): State<AppState>,
    headers: HeaderMap,
    body: String,
) -> Result<Receipt, ApiError> {
    state.pay_once(&headers, &body).await
}

/// The handler after the switch.
async fn pay_without_own_keys(
    State(state): State<AppState>,
    body: String,
) -> Result<Receipt, ApiError> {
    let mut connection = state.pool.acquire().await.unwrap();
    let receipt = state.book(&mut connection).await;
    answer_of_commit(&body, receipt)
}

async fn flash_after_replay(mut response: Response) -> Response {
    if is_replayed(&response) && response.status() == StatusCode::CREATED {
        response.headers_mut().append(SET_COOKIE, HeaderValue::from_static(FLASH));
    }
    response
}

/// What all versions of the service share.
struct Shop {
    state: AppState,
    once: IdempotencyLayer,
    _database: Postgres,
}

impl Shop {
    async fn start() -> Self {
        let shop = Self::gated().await;
        shop.state.gate.open();
        shop
    }

    /// Starts a shop whose payments wait at the gate.
    async fn gated() -> Self {
        let database = Postgres::start();
        let pool = PgPoolOptions::new().acquire_timeout(HANG);
        let pool = pool.connect_lazy(&database.url("postgres")).unwrap();
        eventually(HANG, "PostgreSQL accepts connections", async || pool.acquire().await).await;
        raw_sql(SCHEMA).execute(&pool).await.unwrap();

        let records = SqlRecords::connect(&database.url("postgres")).await.unwrap();
        records.create_table().await.unwrap();
        let once = IdempotencyLayer::new(Redlock::in_memory(), records)
            .shared_between_callers()
            .wait(HANG)
            .keep_for(Duration::MAX);
        Self { state: AppState { pool, gate: Gate::default() }, once, _database: database }
    }

    fn old(&self) -> Router {
        Router::new().route("/", post(pay_without_discard)).with_state(self.state.clone())
    }

    /// Returns the version that the guide prints.
    fn switching(&self) -> Router {
        let payments = post(pay).route_layer(self.once.clone());
        Router::new().route("/", payments).with_state(self.state.clone())
    }

    fn without_discard(&self) -> Router {
        self.old().route_layer(self.once.clone())
    }

    fn without_own_keys(&self) -> Router {
        let payments = post(pay_without_own_keys).route_layer(self.once.clone());
        Router::new().route("/", payments).with_state(self.state.clone())
    }

    async fn payments(&self) -> i64 {
        query_scalar("SELECT count(*) FROM payments").fetch_one(&self.state.pool).await.unwrap()
    }

    /// Sends the order to `first`, and retries it on `second` before its commit. Returns both
    /// responses in that order.
    async fn overlap(&self, first: &Router, second: &Router) -> (Response, Response) {
        let retry = async {
            self.state.gate.entered().await;
            let response = order(second).await;
            self.state.gate.open();
            response
        };
        tokio::join!(order(first), retry)
    }

    /// Sends the order while the table of keys can't be read.
    async fn order_during_an_error(&self, app: &Router) -> Response {
        let pool = &self.state.pool;
        raw_sql("ALTER TABLE own_keys RENAME TO away").execute(pool).await.unwrap();
        let response = order(app).await;
        raw_sql("ALTER TABLE away RENAME TO own_keys").execute(pool).await.unwrap();
        response
    }
}

async fn order(app: &Router) -> Response {
    send(app, keyed("a"), ORDER).await
}

async fn assert_receipt(response: Response) {
    assert_eq!(response.status(), 201);
    assert_eq!(text(response).await, RECEIPT);
}

#[test]
fn the_guide_has_the_handler_that_is_tested() {
    let guide = include_str!("../../../../../docs/integrate/replacing-idempotency-keys.md");
    assert_printed(guide, include_str!("own_keys.rs"));
}

#[tokio::test]
async fn the_new_version_answers_a_retry_with_the_receipt_of_the_old_one() {
    let shop = Shop::start().await;

    let first = order(&shop.old()).await;
    let retry = order(&shop.switching()).await;

    assert_receipt(first).await;
    assert_receipt(retry).await;
    assert_eq!(shop.payments().await, 1);
}

#[tokio::test]
async fn the_old_version_answers_a_retry_with_the_receipt_of_the_new_one() {
    let shop = Shop::start().await;

    let first = order(&shop.switching()).await;
    let retry = order(&shop.old()).await;

    assert_receipt(first).await;
    assert_receipt(retry).await;
    assert_eq!(shop.payments().await, 1);
}

#[tokio::test]
async fn retries_on_the_new_version_get_a_409_while_the_old_one_works_and_then_the_receipt() {
    let shop = Shop::gated().await;

    let (first, early_retry) = shop.overlap(&shop.old(), &shop.switching()).await;
    let late_retry = order(&shop.switching()).await;

    assert_receipt(first).await;
    assert_eq!(early_retry.status(), 409);
    assert_receipt(late_retry).await;
    assert_eq!(shop.payments().await, 1);
}

#[tokio::test]
async fn retries_on_the_old_version_get_a_409_while_the_new_one_works_and_then_the_receipt() {
    let shop = Shop::gated().await;

    let (first, early_retry) = shop.overlap(&shop.switching(), &shop.old()).await;
    let late_retry = order(&shop.old()).await;

    assert_receipt(first).await;
    assert_eq!(early_retry.status(), 409);
    assert_receipt(late_retry).await;
    assert_eq!(shop.payments().await, 1);
}

#[tokio::test]
async fn twenty_duplicates_on_both_versions_pay_once_and_their_retries_get_the_receipt() {
    let shop = Shop::start().await;
    let versions = [shop.old(), shop.switching()];

    let duplicates = join_all(versions.iter().cycle().take(20).map(order)).await;

    for response in duplicates {
        if response.status() != StatusCode::CONFLICT {
            assert_receipt(response).await;
        }
    }
    for version in &versions {
        assert_receipt(order(version).await).await;
    }
    assert_eq!(shop.payments().await, 1);
}

#[tokio::test]
async fn a_payment_from_the_switch_is_replayed_after_the_own_keys_are_removed() {
    let shop = Shop::start().await;
    order(&shop.switching()).await;

    let retry = order(&shop.without_own_keys()).await;

    assert!(is_replayed(&retry));
    assert_receipt(retry).await;
    assert_eq!(shop.payments().await, 1);
}

#[tokio::test]
async fn without_the_own_keys_a_retry_on_the_other_version_pays_twice() {
    let shop = Shop::start().await;
    let old = shop.old();
    let new = shop.without_own_keys();

    for (key, first, second) in [("old-first", &old, &new), ("new-first", &new, &old)] {
        let before = shop.payments().await;

        send(first, keyed(key), ORDER).await;
        send(second, keyed(key), ORDER).await;

        assert_eq!(shop.payments().await - before, 2, "{key}");
    }
}

#[tokio::test]
async fn the_new_version_refuses_a_key_that_is_too_long_or_has_a_space() {
    let shop = Shop::start().await;

    for key in ["order 1", &"a".repeat(256)] {
        let first = send(&shop.old(), keyed(key), ORDER).await;
        let retry = send(&shop.switching(), keyed(key), ORDER).await;

        assert_eq!(first.status(), 201);
        assert_eq!(retry.status(), 400, "{key}");
    }
}

#[tokio::test]
async fn without_discard_the_own_409_is_replayed_for_a_payment_that_has_succeeded() {
    let shop = Shop::gated().await;

    let (first, _) = shop.overlap(&shop.old(), &shop.without_discard()).await;
    let late_retry = order(&shop.without_discard()).await;

    assert_receipt(first).await;
    assert_eq!(late_retry.status(), 409);
    assert!(is_replayed(&late_retry));
}

#[tokio::test]
async fn the_own_refusal_of_another_body_hides_the_receipt_unless_it_is_discarded() {
    let shop = Shop::start().await;

    for (key, new, status) in [("a", shop.switching(), 201), ("b", shop.without_discard(), 422)] {
        send(&shop.old(), keyed(key), ORDER).await;

        let other_body = send(&new, keyed(key), "7 cents").await;
        let retry = send(&new, keyed(key), ORDER).await;

        assert_eq!(other_body.status(), 422);
        assert_eq!(retry.status(), status);
    }
}

#[tokio::test]
async fn the_retry_after_a_discarded_error_of_the_database_pays() {
    let shop = Shop::start().await;

    let first = shop.order_during_an_error(&shop.switching()).await;
    let retry = order(&shop.switching()).await;

    assert_eq!(first.status(), 500);
    assert_receipt(retry).await;
    assert_eq!(shop.payments().await, 1);
}

#[tokio::test]
async fn without_discard_a_brief_error_of_the_database_blocks_the_key_and_nothing_is_paid() {
    let shop = Shop::start().await;

    shop.order_during_an_error(&shop.without_discard()).await;
    let retry = order(&shop.without_discard()).await;

    assert_eq!(retry.status(), 409);
    assert_eq!(shop.payments().await, 0);
}

#[tokio::test]
async fn a_payment_whose_commit_has_failed_is_not_repeated() {
    let shop = Shop::start().await;
    send(&shop.switching(), keyed("a"), FAILING_COMMIT).await;

    let retry = send(&shop.without_own_keys(), keyed("a"), FAILING_COMMIT).await;

    assert_eq!(retry.status(), 409);
    assert_eq!(shop.payments().await, 1);
}

#[tokio::test]
async fn a_layer_that_stores_no_5xx_pays_twice_after_a_failed_commit() {
    let mut shop = Shop::start().await;
    shop.once = shop.once.clone().record_if(|response| !response.status.is_server_error());

    send(&shop.without_own_keys(), keyed("a"), FAILING_COMMIT).await;
    send(&shop.without_own_keys(), keyed("a"), FAILING_COMMIT).await;

    assert_eq!(shop.payments().await, 2);
}

#[tokio::test]
async fn a_replayed_receipt_has_a_flash_message_only_from_a_middleware_outside() {
    let shop = Shop::start().await;
    let with_middleware = shop.switching().layer(map_response(flash_after_replay));

    let first = order(&with_middleware).await;
    let plain_replay = order(&shop.switching()).await;
    let replay = order(&with_middleware).await;

    assert_eq!(first.headers().get_all(SET_COOKIE).iter().count(), 1);
    assert_eq!(plain_replay.headers().get(SET_COOKIE), None);
    assert_eq!(replay.headers()[SET_COOKIE], FLASH);
}

#[tokio::test]
async fn a_replayed_error_is_marked_as_a_replay_too_and_its_status_prevents_the_flash_message() {
    let app = crate::Work::ungated().app(crate::once(&crate::Store::default()));
    let app = app.layer(map_response(flash_after_replay));
    let declined = || keyed("a").header("answer", 402);
    send(&app, declined(), "").await;

    let retry = send(&app, declined(), "").await;

    assert!(is_replayed(&retry));
    assert_eq!(retry.headers().get(SET_COOKIE), None);
}
