use axum::RequestPartsExt;
use axum::extract::{FromRequestParts, Path, State};
use axum::http::{StatusCode, request::Parts};
use axum::response::{IntoResponse, Response};
use sqlx::SqlitePool;
use tower_redlock::redlock_core::Key;
use tower_redlock::{LockResource, Locked, idempotency::PendingRecord};

#[derive(serde::Deserialize)]
struct AccountPath {
    account: i64,
}

impl LockResource for AccountPath {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("account:{}", self.account))
    }
}

/// A row that was loaded under its lock. The layer holds the lock until the response is ready.
struct Account {
    id: i64,
    spent: i64,
    version: i64,
}

impl FromRequestParts<SqlitePool> for Account {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, pool: &SqlitePool) -> Result<Self, Response> {
        let locked = parts.extract::<Locked<Path<AccountPath>>>().await;
        let id = locked.map_err(IntoResponse::into_response)?.account;

        let load = sqlx::query_as(
            "UPDATE accounts SET version = version + 1 WHERE id = $1 RETURNING spent, version",
        );
        // On SQLite, `fetch_optional` and `fetch_one` would hide a failed commit.
        match load.bind(id).fetch_all(pool).await.map(|mut rows| rows.pop()) {
            Ok(Some((spent, version))) => Ok(Self { id, spent, version }),
            Ok(None) => Err(StatusCode::NOT_FOUND.into_response()),
            Err(error) => {
                tracing::error!(error = error.to_string(), "the account could not be loaded");
                let record = parts.extract::<Option<PendingRecord>>().await.ok().flatten();
                Err(nothing_done(record, StatusCode::SERVICE_UNAVAILABLE))
            }
        }
    }
}

async fn spend(
    State(pool): State<SqlitePool>,
    record: Option<PendingRecord>,
    Account { id, spent, version }: Account,
) -> Response {
    if record.as_ref().is_some_and(|record| record.unfinished_since().is_some()) {
        return maybe_done(record, StatusCode::CONFLICT); // an earlier attempt may have written
    }
    let write = sqlx::query(
        "UPDATE accounts SET spent = $1, version = version + 1 WHERE id = $2 AND version = $3",
    );
    match write.bind(spent + 1).bind(id).bind(version).execute(&pool).await {
        Ok(written) if written.rows_affected() == 1 => StatusCode::OK.into_response(),
        Ok(_) => {
            tracing::warn!(id, "the write was refused, because the account has another writer");
            // This is right only if the request has written nothing else, and charged nothing.
            nothing_done(record, StatusCode::CONFLICT)
        }
        Err(error) => {
            tracing::error!(error = error.to_string(), id, "the write has failed, but may have been committed");
            maybe_done(record, StatusCode::INTERNAL_SERVER_ERROR)
        }
    }
}

fn nothing_done(record: Option<PendingRecord>, status: StatusCode) -> Response {
    match record {
        Some(record) => record.discard(status.into_response()),
        None => status.into_response(),
    }
}

fn maybe_done(record: Option<PendingRecord>, status: StatusCode) -> Response {
    let response = (status, "the outcome is unknown").into_response();
    match record {
        Some(record) => record.leave_unfinished(response),
        None => response,
    }
}
