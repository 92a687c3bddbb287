//! A service with locked requests, recorded payments and a graceful shutdown.
//!
//! Run `cargo run -p tower-redlock --example service`. From another terminal, send two requests
//! that take three seconds:
//!
//! ```sh
//! curl -i -X POST localhost:3000/accounts/7/withdrawals &
//! curl -i -X POST localhost:3000/payments -H 'Idempotency-Key: "order-1"' &
//! ```
//!
//! Press ctrl-c in the first terminal while they run. Both requests finish before the service ends.

use std::time::Duration;

use axum::{Extension, Router, routing::post};
use tokio::net::TcpListener;
use tokio::time::sleep;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::MemoryRecords;
use tower_redlock::{Redlock, RedlockLayer, key};

async fn withdraw() -> &'static str {
    sleep(Duration::from_secs(3)).await;
    "withdrawn\n"
}

async fn pay() -> &'static str {
    sleep(Duration::from_secs(3)).await;
    "paid\n"
}

/// The user that the authentication layer of a real service inserts into the extensions.
#[derive(Clone)]
struct User(String);

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // The log says why locks fail.
    tracing_subscriber::fmt().log_internal_errors(false).init();
    // In production: Redlock::new(Config::from_env()?.build()?)
    let redlock = Redlock::in_memory();
    let account = key::path_params(|id: u64| format!("account:{id}"));
    let one_at_a_time = RedlockLayer::new(redlock.clone(), account);
    let user = key::extension(|user: &User| user.0.clone());
    // In production: `SqlRecords`, with `.keep_for(Duration::MAX)`
    let once = IdempotencyLayer::new(redlock.clone(), MemoryRecords::new())
        .caller(user)
        .finish_within(Duration::from_secs(60))?; // cancel a handler that hangs
    let app = Router::new()
        .route("/accounts/{id}/withdrawals", post(withdraw).route_layer(one_at_a_time))
        .route("/payments", post(pay).route_layer(once))
        // Replace this layer with your authentication. Here, every request comes from one user.
        .layer(Extension(User("alice".into())));

    let listener = TcpListener::bind("127.0.0.1:3000").await?;
    // Serves until SIGTERM or ctrl-c. Running requests then finish, and their locks are released.
    tower_redlock::serve(listener, app, redlock).await?;
    Ok(())
}
