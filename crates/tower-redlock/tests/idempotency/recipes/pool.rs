//! The `pool` example, whose balances are in the database of its locks.

use axum::extract::{Path, State};
use axum::{Router, routing::post};
use bb8_redis::{RedisConnectionManager, bb8::Pool, redis::AsyncCommands};
use http::{Request, StatusCode};
use redlock_core::Redlock;
use redlock_tests::{Fleet, assert_printed, plain_config};
use tower_redlock::{RedlockLayer, key};

use crate::support::{SERVER_DEADLINE, send, text};

// The recipe begins.
type Redis = Pool<RedisConnectionManager>;

/// Reads and writes a balance, which two requests at once would get wrong.
async fn withdraw(
    Path(account): Path<String>,
    State(redis): State<Redis>,
) -> Result<String, StatusCode> {
    // Without the prefix, a client could name any key of the database, such as that of a lock.
    let key = format!("balance:{account}");
    let mut redis = redis.get().await.map_err(unavailable)?;
    let balance: Option<i64> = redis.get(&key).await.map_err(unavailable)?;
    let balance = balance.unwrap_or(100) - 1;
    let () = redis.set(&key, balance).await.map_err(unavailable)?;
    Ok(format!("{balance} left\n"))
}

fn unavailable(error: impl std::fmt::Display) -> StatusCode {
    // The error may quote the request. The log escapes a string, but not a field with `%`.
    tracing::error!(error = error.to_string(), "the balance can't be read or written");
    StatusCode::SERVICE_UNAVAILABLE
}
// The recipe ends.

#[allow(clippy::let_and_return, reason = "the example prints the statement")]
fn app(redlock: &Redlock, redis: Redis) -> Router {
    // The recipe begins.
    let account = key::path_params(|id: String| format!("account:{id}"));
    let lock = RedlockLayer::new(redlock.clone(), account);
    let app = Router::new()
        .route("/accounts/{id}/withdrawals", post(withdraw))
        .route_layer(lock)
        .with_state(redis);
    // The recipe ends.
    app
}

#[test]
fn the_example_has_the_code_that_is_tested() {
    let example = concat!("```\n", include_str!("../../../examples/pool.rs"), "```");
    assert_printed(example, include_str!("pool.rs"));
}

#[tokio::test]
async fn no_name_of_an_account_reaches_the_lock_or_the_balance_of_another() {
    let fleet = Fleet::start(1).await;
    let manager = RedisConnectionManager::new(fleet.urls()[0].as_str()).unwrap();
    let redis = Pool::builder().build(manager).await.unwrap();
    let config = plain_config(fleet.urls()).key_prefix("bank:").server_deadline(SERVER_DEADLINE);
    let app = app(&Redlock::new(config.build().unwrap()), redis);

    for account in ["bank:account:7", "bank%3Aaccount%3A8", "balance:7", "account:7", "7", "8"] {
        let request = Request::post(format!("/accounts/{account}/withdrawals"));
        let response = send(app.clone(), request).await;

        assert_eq!(text(response).await, "99 left\n", "{account}");
    }
}
