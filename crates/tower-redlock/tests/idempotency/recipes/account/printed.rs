use axum::RequestPartsExt;
use axum::extract::{FromRequestParts, Path, State};
use axum::http::{StatusCode, request::Parts};
use sqlx::PgPool;
use tower_redlock::{Key, LockResource, Locked};

struct Account {
    id: i64,
    spent: i64,
}

impl LockResource for Account {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("account:{}", self.id))
    }
}

impl FromRequestParts<PgPool> for Account {
    type Rejection = StatusCode;

    async fn from_request_parts(parts: &mut Parts, pool: &PgPool) -> Result<Self, StatusCode> {
        let Path(id) = parts.extract().await.map_err(|_| StatusCode::BAD_REQUEST)?;
        let load = sqlx::query_scalar("SELECT spent FROM accounts WHERE id = $1").bind(id);
        let spent = load.fetch_optional(pool).await.map_err(failed)?;
        Ok(Self { id, spent: spent.ok_or(StatusCode::NOT_FOUND)? })
    }
}

async fn spend(State(pool): State<PgPool>, account: Locked<Account>) -> Result<(), StatusCode> {
    let write = sqlx::query("UPDATE accounts SET spent = $1 WHERE id = $2");
    write.bind(account.spent + 1).bind(account.id).execute(&pool).await.map_err(failed)?;
    Ok(())
}

fn failed(error: impl std::error::Error) -> StatusCode {
    tracing::error!(error = error.to_string(), "a statement has failed");
    StatusCode::INTERNAL_SERVER_ERROR
}
