//! A bank as it was before the layers arrived, together with the code that the manual adds to it.

use std::error::Error;

use axum::Json;
use axum::extract::{FromRequest, FromRequestParts, Path, State};
use axum::handler::Handler;
use axum::http::{StatusCode, request::Parts};
use axum::response::IntoResponse;
use axum::routing::MethodRouter;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use sqlx::{PgPool, query, query_scalar};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

use super::{ADDRESS_FILE, SERVE, SERVE_WITH_OWN_SIGNAL, connect};

include!("printed.rs");

#[derive(Clone)]
struct AppState {
    pool: PgPool,
}

impl AppState {
    async fn withdraw(&self, user: &AuthUser, account: i64, cents: i64) -> sqlx::Result<Receipt> {
        self.book(user, &[(account, -cents)]).await
    }

    async fn transfer(&self, user: &AuthUser, transfer: &Transfer) -> sqlx::Result<Receipt> {
        self.book(user, &[(transfer.from, -transfer.cents), (transfer.to, transfer.cents)]).await
    }

    /// Reads each balance and writes it back, so concurrent calls without a lock lose updates.
    async fn book(&self, user: &AuthUser, changes: &[(i64, i64)]) -> sqlx::Result<Receipt> {
        let mut transaction = self.pool.begin().await?;
        for (account, change) in changes {
            let read = query_scalar("SELECT cents FROM accounts WHERE id = $1").bind(account);
            let balance: i64 = read.fetch_one(&mut *transaction).await?;
            let write = query("UPDATE accounts SET cents = $1 WHERE id = $2");
            write.bind(balance + change).bind(account).execute(&mut *transaction).await?;
        }
        let insert = query_scalar("INSERT INTO bookings (user_id) VALUES ($1) RETURNING id");
        let booking = insert.bind(user.id).fetch_one(&mut *transaction).await?;
        transaction.commit().await?;
        Ok(Receipt { booking, user: user.id })
    }
}

#[derive(Deserialize)]
struct Amount {
    cents: i64,
}

#[derive(Serialize)]
struct Receipt {
    booking: i64,
    user: i64,
}

/// The user of a token that has not been revoked.
struct AuthUser {
    id: i64,
}

impl FromRequestParts<AppState> for AuthUser {
    type Rejection = ApiError;

    async fn from_request_parts(request: &mut Parts, state: &AppState) -> Result<Self, ApiError> {
        let token = request.headers.get("authorization").and_then(|token| token.to_str().ok());
        let find = query_scalar("SELECT user_id FROM tokens WHERE token = $1").bind(token);
        match find.fetch_optional(&state.pool).await? {
            Some(id) => Ok(Self { id }),
            None => Err(ApiError::new(StatusCode::UNAUTHORIZED, "bad-token", "sign in again")),
        }
    }
}

/// Like `Json`, with the errors of the application.
struct AppJson<T>(T);

impl<T: DeserializeOwned> FromRequest<AppState> for AppJson<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &AppState) -> Result<Self, ApiError> {
        match Json::from_request(request, state).await {
            Ok(Json(value)) => Ok(Self(value)),
            Err(error) => Err(ApiError::new(error.status(), "bad-json", &error.body_text())),
        }
    }
}

struct ApiError {
    status: StatusCode,
    code: &'static str,
    message: String,
}

impl ApiError {
    fn new(status: StatusCode, code: &'static str, message: &str) -> Self {
        Self { status, code, message: message.to_owned() }
    }
}

impl From<sqlx::Error> for ApiError {
    fn from(error: sqlx::Error) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, "database", &error.to_string())
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (self.status, Json(json!({ "error": self.code, "message": self.message }))).into_response()
    }
}

/// The bank stops on a signal for which `serve` does not listen by itself.
async fn shutdown_signal() {
    signal(SignalKind::user_defined1()).unwrap().recv().await;
}
