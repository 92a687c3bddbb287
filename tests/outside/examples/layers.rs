//! Serves a route with both layers and a locked argument. `.ci/build-boundaries` checks what is
//! compiled into this crate.

use std::error::Error;
use std::time::Duration;

use axum::Router;
use axum::extract::Path;
use axum::routing::post;
use tokio::net::TcpListener;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::SqlRecords;
use tower_redlock::{Key, LockResource, LockScope, Locked, Redlock, RedlockLayer, Rejection, key};

#[derive(serde::Deserialize)]
struct AccountId(u64);

impl LockResource for AccountId {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("account:{}", self.0))
    }
}

async fn pay(scope: LockScope, _account: Locked<Path<AccountId>>) -> Result<(), Rejection> {
    scope.lock("ledger").await?;
    Ok(())
}

async fn serve() -> Result<(), Box<dyn Error>> {
    let redlock = Redlock::in_memory();
    let records = SqlRecords::connect(&std::env::var("DATABASE_URL")?).await?;
    records.create_table().await?;
    let lock = RedlockLayer::new(redlock.clone(), key::path());
    let app = Router::new()
        .route("/accounts/{id}/payments", post(pay))
        .route_layer(lock.finish_within(Duration::from_secs(60))?)
        .route_layer(IdempotencyLayer::new(redlock.clone(), records).shared_between_callers());
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    tower_redlock::serve(listener, app, redlock).await?;
    Ok(())
}

fn main() -> Result<(), Box<dyn Error>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(serve())
}
