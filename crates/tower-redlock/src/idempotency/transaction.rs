//! Saves the response of a request in a transaction of its handler.

use std::error::Error;
use std::fmt;

use bytes::Bytes;
use http::{HeaderMap, Response};
use http_body::Body;
use http_body_util::BodyExt;
use sqlx::{Database, Transaction};

use super::framing;
use super::pending::PendingRecord;
use crate::records::store::sql::statement::RunStatement;
use crate::records::store::sql::{row, write_result};
use crate::records::store::{Entry, Existing, WriteResult};
use crate::work::ResponseMark;
use crate::{BoxError, grpc};

impl PendingRecord {
    /// Saves the response in the handler's own transaction, so that the work and its record are
    /// committed together. Commit the transaction, and then return the response that this method
    /// returns. The layer then writes nothing more, whatever the status is, and regardless of
    /// `run`, `begin_work` and `record_if`.
    ///
    /// The transaction must be in the same database as the layer's
    /// [`SqlRecords`](crate::records::SqlRecords), because this method writes to the table of that
    /// store. It does not work with any other store.
    ///
    /// If the handler does all of its work in this transaction, the work is done exactly once. Set
    /// the handler up as follows:
    ///
    /// - Set [`safe_to_repeat`](super::IdempotencyLayer::safe_to_repeat). A request without a
    ///   record has done no work, so its retry can safely run the handler. In a running service,
    ///   set this policy last: after all instances use `save_in`, and after you have reconciled the
    ///   requests that were interrupted before then. The work of those requests may be done, and a
    ///   retry would repeat it.
    /// - If the transaction fails, [discard](Self::discard) the error response, so that the client
    ///   can retry. This is safe even if the commit has succeeded although it returned an error:
    ///   the committed record stays, and the retry gets the stored response.
    /// - If two handlers run at once because a lock was lost, one of them gets
    ///   [`SaveError::Superseded`], and has to roll back.
    ///
    /// The body is stored if its length is known and at most
    /// [`max_response_body`](super::IdempotencyLayer::max_response_body). Otherwise the response is
    /// stored without its body. Retries then get a 410, and the next delivery of an HTTP webhook
    /// gets the stored status. A [placeholder](super::IdempotencyLayer#placeholder-responses) is
    /// not replayed either. A stored body loses its trailers, except for a gRPC status.
    ///
    /// The response is stored as the handler passes it here. So if layers between the
    /// `IdempotencyLayer` and the handler change the response, replays do not have those changes.
    #[cfg_attr(feature = "sqlite", doc = "```")]
    #[cfg_attr(not(feature = "sqlite"), doc = "```ignore")]
    /// use std::time::Duration;
    ///
    /// use axum::response::{IntoResponse, Response};
    /// use axum::{Router, body::Body, extract::State, routing::post};
    /// use http::{Request, StatusCode};
    /// use sqlx::{AnyPool, any::AnyPoolOptions};
    /// use tower::ServiceExt;
    /// use tower_redlock::idempotency::{IdempotencyLayer, PendingRecord};
    /// use tower_redlock::records::SqlRecords;
    /// use tower_redlock::Redlock;
    ///
    /// type BoxError = Box<dyn std::error::Error + Send + Sync>;
    ///
    /// async fn pay(State(database): State<AnyPool>, record: PendingRecord) -> Response {
    ///     match pay_in_transaction(&database, &record).await {
    ///         Ok(response) => response,
    ///         Err(error) => {
    ///             tracing::error!(?error, "the transaction of a payment has failed");
    ///             record.discard(StatusCode::SERVICE_UNAVAILABLE.into_response())
    ///         }
    ///     }
    /// }
    ///
    /// async fn pay_in_transaction(
    ///     database: &AnyPool,
    ///     record: &PendingRecord,
    /// ) -> Result<Response, BoxError> {
    ///     // On SQLite, use `begin_with("BEGIN IMMEDIATE")` if the transaction reads first.
    ///     let mut transaction = database.begin().await?;
    ///     let pay = sqlx::query("UPDATE accounts SET balance = balance - 10");
    ///     pay.execute(&mut *transaction).await?;
    ///     let response = (StatusCode::CREATED, "paid").into_response();
    ///     let response = record.save_in(&mut transaction, response).await?;
    ///     transaction.commit().await?;
    ///     Ok(response)
    /// }
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), BoxError> {
    /// # sqlx::any::install_default_drivers();
    /// # let database = AnyPoolOptions::new().max_connections(1).connect("sqlite::memory:").await?;
    /// # sqlx::raw_sql("CREATE TABLE accounts (balance INTEGER NOT NULL); INSERT INTO accounts VALUES (100)")
    /// #     .execute(&database).await?;
    /// let records = SqlRecords::new(database.clone());
    /// records.create_table().await?;
    /// # fn user(_: &http::request::Parts) -> &'static str { "alice" }
    /// let once = IdempotencyLayer::new(Redlock::in_memory(), records)
    ///     .caller(user)
    ///     .safe_to_repeat()
    ///     .finish_within(Duration::from_secs(60))?; // cancel a handler that hangs
    /// let app = Router::new().route("/payments", post(pay).layer(once)).with_state(database.clone());
    ///
    /// for _ in 0..2 {
    ///     let request = Request::post("/payments").header("idempotency-key", "1");
    ///     let response = app.clone().oneshot(request.body(Body::empty())?).await?;
    ///     assert_eq!(response.status(), StatusCode::CREATED);
    /// }
    /// let balance: i64 = sqlx::query_scalar("SELECT balance FROM accounts").fetch_one(&database).await?;
    /// assert_eq!(balance, 90);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns a [`SaveError`] if the record was not saved. Roll the transaction back in that case.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the record may or may not be part of the transaction.
    pub async fn save_in<C, B>(
        &self,
        connection: &mut C,
        response: Response<B>,
    ) -> Result<Response<B>, SaveError>
    where
        C: RecordConnection,
        B: Body<Data = Bytes, Error: Into<BoxError>> + From<Bytes>,
    {
        self.set_seen();
        let (mut parts, mut body) = response.into_parts();
        let mut whole = None;
        let max = self.settings.max_response_body as u64;
        if framing::known_length(&body).is_some_and(|length| length <= max) {
            let read = body.collect().await.map_err(|error| SaveError::Body(error.into()))?;
            // The new body is built from bytes and has no trailers, but a gRPC call fails without
            // its status. So keep the status in the headers, from which the layer moves it back
            // into the trailers.
            if self.settings.needs_grpc_trailers(&parts.headers)
                && let Some(mut trailers) = read.trailers().cloned()
                && let Some(status) = grpc::take_status(&mut trailers)
            {
                parts.headers.extend(status);
            }
            let bytes = read.to_bytes();
            body = bytes.clone().into();
            // The body is in memory, so a plain `Transfer-Encoding: chunked` is removed. The result
            // can be ignored: if the response stays chunked, the layer hides the exact size of this
            // body later.
            framing::adjust_headers(&mut parts.headers, true);
            whole = Some((bytes, HeaderMap::new()));
        }
        let record = self.finished(&parts, whole);
        let expires_at = record.expires_at;
        let write = row::write(&self.id, Entry::Finished(record), Existing::Replace, self.token)
            .map_err(|error| SaveError::Database(sqlx::Error::Encode(error)))?;
        let written = connection.run(&write, connection.preparation()).await;
        match written.map(|answer| write_result(answer.changed)) {
            Ok(WriteResult::Stored) => {
                parts.extensions.insert(ResponseMark::Saved { expires_at });
                Ok(Response::from_parts(parts, body))
            }
            Ok(WriteResult::Superseded) => Err(SaveError::Superseded),
            Err(error) => Err(SaveError::Database(error)),
        }
    }
}

/// The reason why [`PendingRecord::save_in`] did not save the record.
#[derive(Debug)]
#[non_exhaustive]
pub enum SaveError {
    /// This request lost its lock, and another request with the same key has either completed or is
    /// running under a later lock.
    Superseded,
    /// Reading the body of the response failed.
    Body(BoxError),
    /// An error of the database.
    Database(sqlx::Error),
}

impl fmt::Display for SaveError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Superseded => {
                "this request lost its lock, and another request with the same key has taken \
                 over: roll back the transaction"
            }
            Self::Body(_) => "the body of the response can't be read",
            Self::Database(_) => "the record of the request can't be saved",
        })
    }
}

impl Error for SaveError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match self {
            Self::Superseded => None,
            Self::Body(error) => Some(&**error),
            Self::Database(error) => Some(error),
        }
    }
}

/// The connections in which [`PendingRecord::save_in`] can save a record: `AnyConnection`,
/// `PgConnection` with the `postgres` feature, `SqliteConnection` with the `sqlite` feature, and
/// their transactions.
///
/// The trait is sealed. The connection must come from `sqlx` 0.9.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a connection that `save_in` accepts: it needs one of `sqlx` 0.9, \
               and the feature of its database",
    label = "not a connection or transaction of `sqlx` 0.9",
    note = "set `sqlx = \"0.9\"` in your Cargo.toml; `cargo tree -i sqlx` lists the versions in \
            use",
    note = "PostgreSQL needs the feature `postgres` of `tower-redlock`, and SQLite needs the \
            feature `sqlite`"
)]
pub trait RecordConnection: RunStatement {}

impl RecordConnection for sqlx::AnyConnection {}

#[cfg(feature = "postgres")]
impl RecordConnection for sqlx::PgConnection {}

#[cfg(feature = "sqlite")]
impl RecordConnection for sqlx::SqliteConnection {}

impl<DB: Database<Connection: RecordConnection>> RecordConnection for Transaction<'_, DB> {}
