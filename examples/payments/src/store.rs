//! Accounts, payments and the ledger, in SQLite or PostgreSQL.
//!
//! The store alone guarantees that a payment is booked once, because the response of a request is
//! saved in the transaction that books it. Locks only keep requests from disturbing each other.
//!
//! Both databases run the same statements. Each transaction first writes to the row of its account.
//! That locks the row in PostgreSQL and the database in SQLite, so later reads stay valid until the
//! commit.

use std::time::Duration;

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};
use sqlx::any::AnyRow;
use sqlx::{
    Any, AnyConnection, AnyPool, Executor, FromRow, Row, Transaction, query, query_as, query_scalar,
};
use tokio::time::timeout;
use tower_redlock::idempotency::{PendingRecord, SaveError};
use tower_redlock::records::{RecordId, SqlRecords};
use uuid::Uuid;

use crate::database;
use crate::extract::Name;
use crate::problem::{Problem, Result};

/// The longest duration of a call of the store. A call may wait ten seconds for a connection, and
/// another ten for the row lock of its account.
const MAX_TIME: Duration = Duration::from_secs(30);

const LOSES_STATEMENTS: &str = "the connection pooler in front of PostgreSQL loses prepared statements; \
    with PgBouncer, use version 1.21 or later and set `max_prepared_statements`";

/// Begins a transaction with time limits.
///
/// If the machine of a service vanishes, PostgreSQL keeps its transaction open for two hours, and
/// the account stays locked. The time limits end the transaction before the request's lock expires,
/// which takes ten seconds. So the next request finds the account free. The limits are set per
/// transaction, because a pooler shares connections between services.
///
/// Each transaction locks its account first, so a stricter isolation level would only cause
/// serialization failures.
const BEGIN_IN_POSTGRES: &str =
    "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL statement_timeout = '10s';
    SET LOCAL idle_in_transaction_session_timeout = '5s'";

const IN_PROGRESS: &str = "in_progress";

/// The body of a payment request.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct NewPayment {
    pub(crate) account: Name,
    pub(crate) amount_cents: i64,
}

#[derive(Debug, Serialize)]
pub(crate) struct Payment {
    pub(crate) payment_id: String,
    pub(crate) account: String,
    pub(crate) amount_cents: i64,
    /// `in_progress`, `charged` or `declined`.
    pub(crate) status: String,
}

impl FromRow<'_, AnyRow> for Payment {
    fn from_row(row: &AnyRow) -> sqlx::Result<Self> {
        Ok(Self {
            payment_id: row.try_get("payment_id")?,
            account: row.try_get("account")?,
            amount_cents: row.try_get("amount_cents")?,
            status: row.try_get("status")?,
        })
    }
}

impl Payment {
    pub(crate) fn is_in_progress(&self) -> bool {
        self.status == IN_PROGRESS
    }

    /// Fails if a request names another account or amount than this payment. The layer compares a
    /// request only with its idempotency record, which may have been removed or lost.
    fn check_request(&self, new: &NewPayment) -> Result<()> {
        if self.account == *new.account && self.amount_cents == new.amount_cents {
            return Ok(());
        }
        let detail = format!(
            "this `Idempotency-Key` belongs to the payment `{}`, which has another account or \
             amount; use a new key for a new payment",
            self.payment_id
        );
        Err(Problem::new(StatusCode::UNPROCESSABLE_ENTITY, detail))
    }

    /// The response to a request that would charge this payment again.
    fn refusal(&self) -> Problem {
        let Self { payment_id: id, status, .. } = self;
        let detail = format!(
            "this request was handled before, and its payment `{id}` is {status}; see `GET /payments/{id}`"
        );
        Problem::new(StatusCode::GONE, detail)
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct Account {
    account: String,
    pub(crate) balance_cents: i64,
    /// The number of charged payments.
    charges: i64,
    /// The number of withdrawals.
    withdrawals: i64,
}

impl FromRow<'_, AnyRow> for Account {
    fn from_row(row: &AnyRow) -> sqlx::Result<Self> {
        Ok(Self {
            account: row.try_get("account")?,
            balance_cents: row.try_get("balance_cents")?,
            charges: row.try_get("charges")?,
            withdrawals: row.try_get("withdrawals")?,
        })
    }
}

/// An entry of the ledger. A withdrawal or a deposit has no `payment_id`.
#[derive(Debug, Serialize)]
pub(crate) struct Entry {
    entry: String,
    amount_cents: i64,
    payment_id: Option<String>,
}

impl FromRow<'_, AnyRow> for Entry {
    fn from_row(row: &AnyRow) -> sqlx::Result<Self> {
        Ok(Self {
            entry: row.try_get("entry")?,
            amount_cents: row.try_get("amount_cents")?,
            payment_id: row.try_get("payment_id")?,
        })
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Store {
    pub(crate) pool: AnyPool,
    /// The responses of requests with an idempotency key.
    pub(crate) records: SqlRecords,
    pub(crate) is_postgres: bool,
}

impl Store {
    pub(crate) async fn open(url: &str) -> Result<Self, sqlx::Error> {
        let pool = database::open(url).await?;
        let records = SqlRecords::new(pool.clone());
        if records.loses_prepared_statements().await? {
            return Err(sqlx::Error::Configuration(LOSES_STATEMENTS.into()));
        }
        records.create_table().await?;
        Ok(Self { pool, records, is_postgres: database::is_postgres(url) })
    }

    /// Checks that the database answers. A PostgreSQL server must also accept writes, because a
    /// failover can leave it read-only.
    pub(crate) async fn ready(&self) -> Result<(), sqlx::Error> {
        let test = if self.is_postgres {
            "UPDATE accounts SET fence = fence WHERE false"
        } else {
            "SELECT 1"
        };
        query(test).execute(&self.pool).await.map(drop)
    }

    pub(crate) async fn accounts(&self) -> Result<Vec<String>, sqlx::Error> {
        query_scalar("SELECT id FROM accounts ORDER BY id").fetch_all(&self.pool).await
    }

    /// Returns the newest ledger entries of an account.
    pub(crate) async fn ledger(&self, id: &str) -> Result<Vec<Entry>> {
        account(&self.pool, id).await?;
        let newest = query_as(
            "SELECT id AS entry, amount_cents, payment AS payment_id FROM ledger
             WHERE account = $1 ORDER BY id DESC LIMIT 20",
        );
        Ok(newest.bind(id).fetch_all(&self.pool).await?)
    }

    pub(crate) async fn payment(&self, id: &str) -> Result<Payment> {
        let payment = query_as(
            "SELECT id AS payment_id, account, amount_cents, status FROM payments WHERE id = $1",
        );
        let payment = payment.bind(id).fetch_optional(&self.pool).await?;
        payment.ok_or_else(|| Problem::not_found("payment", id))
    }

    /// Saves a payment before its charge, which reserves the money. Attempts with the same record
    /// share a payment. Fails if that payment has another account or amount. Also fails if it is
    /// already charged or declined, which means that its stored response was lost.
    pub(crate) async fn begin(&self, record: RecordId, new: &NewPayment) -> Result<Payment> {
        let NewPayment { account, amount_cents } = new;
        let mut transaction = self.lock_account(account).await?;
        if let Some(earlier) = payment_of(&mut *transaction, record).await? {
            earlier.check_request(new)?;
            return if earlier.is_in_progress() { Ok(earlier) } else { Err(earlier.refusal()) };
        }
        check_balance(&mut transaction, account, *amount_cents).await?;
        let payment = Payment {
            // The id is the same for all attempts, even if the database loses this payment. The
            // provider ignores an id that it has already charged.
            payment_id: format!("pay_{}", record.reference()),
            account: account.to_string(),
            amount_cents: *amount_cents,
            status: IN_PROGRESS.into(),
        };
        query("INSERT INTO payments (id, record, account, amount_cents) VALUES ($1, $2, $3, $4)")
            .bind(&payment.payment_id)
            .bind(record.to_string())
            .bind(&payment.account)
            .bind(amount_cents)
            .execute(&mut *transaction)
            .await?;
        transaction.commit().await?;
        Ok(payment)
    }

    /// Returns the records of all payments that are being charged or were interrupted.
    pub(crate) async fn payments_in_progress(&self) -> Result<Vec<RecordId>, sqlx::Error> {
        let records = query_scalar("SELECT record FROM payments WHERE status = 'in_progress'");
        let records: Vec<String> = in_time(records.fetch_all(&self.pool)).await?;
        let parse = |record: &String| {
            record.parse::<RecordId>().map_err(|error| sqlx::Error::Decode(error.into()))
        };
        records.iter().map(parse).collect()
    }

    /// Books a charged payment, or frees the money of a declined one, and saves its response in the
    /// same transaction. Fails if a request with a later lock handles the payment.
    pub(crate) async fn finish(
        &self,
        record: &PendingRecord,
        Payment { payment_id, account, amount_cents, status }: &Payment,
        response: Response,
    ) -> Result<Response> {
        let mut transaction = self.lock_account(account).await?;
        let response = record.save_in(&mut transaction, response).await?;
        let finish = query("UPDATE payments SET status = $2 WHERE id = $1");
        finish.bind(payment_id).bind(status).execute(&mut *transaction).await?;
        if status == "charged" {
            book(&mut transaction, account, *amount_cents, Some(payment_id)).await?;
        }
        transaction.commit().await?;
        Ok(response)
    }

    /// Books a withdrawal. If the request has an idempotency record, saves the response in the same
    /// transaction. Fails if a request with a larger fencing token has written to the account.
    pub(crate) async fn withdraw(
        &self,
        record: Option<&PendingRecord>,
        id: &str,
        amount_cents: i64,
        fence: i64,
    ) -> Result<Response> {
        let mut transaction = self.lock_account(id).await?;
        let set_fence = query("UPDATE accounts SET fence = $2 WHERE id = $1 AND fence <= $2");
        let written = set_fence.bind(id).bind(fence).execute(&mut *transaction).await?;
        if written.rows_affected() == 0 {
            return Err(SaveError::Superseded.into());
        }
        check_balance(&mut transaction, id, amount_cents).await?;
        book(&mut transaction, id, amount_cents, None).await?;
        let after = Json(account(&mut *transaction, id).await?).into_response();
        let response = match record {
            Some(record) => record.save_in(&mut transaction, after).await?,
            None => after,
        };
        transaction.commit().await?;
        Ok(response)
    }

    /// Begins a transaction that locks an account until its end.
    pub(crate) async fn lock_account(&self, account: &str) -> Result<Transaction<'static, Any>> {
        let begin = if self.is_postgres { BEGIN_IN_POSTGRES } else { "BEGIN" };
        let mut transaction = self.pool.begin_with(begin).await?;
        let lock = query("UPDATE accounts SET fence = fence WHERE id = $1").bind(account);
        match lock.execute(&mut *transaction).await?.rows_affected() {
            0 => Err(Problem::not_found("account", account)),
            _ => Ok(transaction),
        }
    }
}

/// Ends a call of the store that takes too long. Otherwise a request would hold its locks forever
/// if the machine of the database vanished without closing its connections. The transaction may
/// still be committed, so the client has to repeat the request with the same key.
pub(crate) async fn in_time<T, E: From<sqlx::Error>>(
    call: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let ended = timeout(MAX_TIME, call).await;
    ended.unwrap_or_else(|late| Err(sqlx::Error::Io(late.into()).into()))
}

pub(crate) async fn account(
    database: impl Executor<'_, Database = Any>,
    id: &str,
) -> Result<Account> {
    let account = query_as(
        "SELECT id AS account, balance_cents,
                (SELECT count(*) FROM ledger WHERE account = accounts.id AND payment IS NOT NULL) AS charges,
                (SELECT count(*) FROM ledger WHERE account = accounts.id AND payment IS NULL
                                               AND amount_cents < 0) AS withdrawals
         FROM accounts WHERE id = $1",
    );
    let account = account.bind(id).fetch_optional(database).await?;
    account.ok_or_else(|| Problem::not_found("account", id))
}

/// Returns the payment of a request, or `None` if the request did not save one.
pub(crate) async fn payment_of(
    database: impl Executor<'_, Database = Any>,
    record: RecordId,
) -> Result<Option<Payment>, sqlx::Error> {
    let payment = query_as(
        "SELECT id AS payment_id, account, amount_cents, status FROM payments WHERE record = $1",
    );
    payment.bind(record.to_string()).fetch_optional(database).await
}

/// Fails if an account has too little money. The amounts of payments in progress count as spent.
pub(crate) async fn check_balance(
    connection: &mut AnyConnection,
    id: &str,
    amount_cents: i64,
) -> Result<()> {
    let available = query_scalar(
        "SELECT CAST(balance_cents - (SELECT coalesce(sum(amount_cents), 0) FROM payments
                                      WHERE account = accounts.id AND status = 'in_progress') AS BIGINT)
         FROM accounts WHERE id = $1",
    );
    let available: i64 = available.bind(id).fetch_one(connection).await?;
    if available < amount_cents {
        let detail = format!("the balance of `{id}` is too low");
        return Err(Problem::new(StatusCode::PAYMENT_REQUIRED, detail));
    }
    Ok(())
}

/// Subtracts an amount from the balance and adds the ledger entry. A negative amount is a deposit.
pub(crate) async fn book(
    connection: &mut AnyConnection,
    account: &str,
    amount_cents: i64,
    payment_id: Option<&str>,
) -> Result<(), sqlx::Error> {
    let subtract = query("UPDATE accounts SET balance_cents = balance_cents - $2 WHERE id = $1");
    subtract.bind(account).bind(amount_cents).execute(&mut *connection).await?;
    query("INSERT INTO ledger (id, account, amount_cents, payment) VALUES ($1, $2, $3, $4)")
        .bind(Uuid::now_v7().to_string())
        .bind(account)
        .bind(-amount_cents)
        .bind(payment_id)
        .execute(connection)
        .await
        .map(drop)
}
