//! The fixes that the errors for a missing layer advise.

use axum::routing::{MethodRouter, post};
use axum::{Router, extract::Path, handler::Handler};
use http::Request;
use redlock_core::{Key, Redlock};
use tower_redlock::idempotency::PendingRecord;
use tower_redlock::{LockResource, LockScope, Locked, RedlockLayer};

use super::status_of;
use crate::support::{problem, send};

/// The code of [`as_advised`].
const ADVICE: &str = "`post(handler).route_layer(RedlockLayer::scope_only(redlock))`";

/// A route's layer is inside of the router's middleware, so the advice needs this condition.
const CONDITION: &str = "if a middleware commits, add the layer outside of that middleware instead";

fn as_advised<T: 'static, S: Clone + Send + Sync + 'static>(
    handler: impl Handler<T, S>,
    redlock: Redlock,
) -> MethodRouter<S> {
    post(handler).route_layer(RedlockLayer::scope_only(redlock))
}

#[derive(serde::Deserialize)]
struct Cabin(u64);

impl LockResource for Cabin {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("cabin:{}", self.0))
    }
}

async fn error_of(route: MethodRouter) -> String {
    let response = send(Router::new().route("/{cabin}", route), Request::post("/7")).await;
    assert_eq!(response.status(), 500);
    problem(response).await["detail"].to_string()
}

async fn assert_advised<T: 'static>(handler: impl Handler<T, ()>) {
    let error = error_of(post(handler.clone())).await;
    assert!(error.contains(ADVICE), "{error}");
    assert!(error.contains(CONDITION), "{error}");
    assert!(!error.contains(".layer("), "{error}");

    let route = as_advised(handler, Redlock::in_memory());
    let app = Router::new().route("/{cabin}", route);
    assert_eq!(status_of(&app, Request::post("/7"), "").await, Some(200));
}

#[tokio::test(start_paused = true)]
async fn the_error_for_a_missing_lock_layer_advises_a_layer_on_the_route() {
    assert_advised(async |_: Locked<Path<Cabin>>| {}).await;
    assert_advised(async |_: Option<Locked<Path<Cabin>>>| {}).await;
    assert_advised(async |_: Locked<Path<Cabin>, tower_redlock::extract::Write>| {}).await;
    assert_advised(async |_: LockScope| {}).await;
}

#[tokio::test(start_paused = true)]
async fn the_error_for_a_missing_idempotency_layer_advises_a_layer_on_the_route() {
    let error = error_of(post(async |_: PendingRecord| {})).await;

    assert!(error.contains("`post(handler).route_layer(layer)`"), "{error}");
    assert!(error.contains(CONDITION), "{error}");
}

#[cfg(feature = "postgres")]
mod on_postgresql {
    use axum::extract::State;
    use http::StatusCode;
    use redlock_core::Config;
    use redlock_tests::{HANG, LONG_TTL, eventually};
    use sqlx::{PgPool, query, raw_sql};
    use tower_redlock::layer::Disconnect;

    use super::*;
    use crate::recipes::checked_writes::Bank;

    /// An `INSERT` waits while the test holds the advisory lock 1.
    const SCHEMA: &str = "
        CREATE TABLE sales (cabin BIGINT);
        CREATE TRIGGER stall AFTER INSERT ON sales FOR EACH ROW EXECUTE FUNCTION stall()";

    async fn sell(State(pool): State<PgPool>, _: Locked<Path<Cabin>>) -> StatusCode {
        let sale = query("SELECT cabin FROM sales").fetch_optional(&pool).await.unwrap();
        if sale.is_some() {
            return StatusCode::CONFLICT;
        }
        query("INSERT INTO sales VALUES (7)").execute(&pool).await.unwrap();
        StatusCode::CREATED
    }

    fn redlock() -> Redlock {
        Redlock::new(Config::memory().ttl(LONG_TTL).max_ttl(LONG_TTL).build().unwrap())
    }

    /// A client leaves during its `INSERT`, and a second one asks for the same cabin. Returns the
    /// second client's first status, and the number of rows after all statements have ended.
    async fn sell_after_a_disconnect(route: MethodRouter<PgPool>) -> (u16, i64) {
        let bank = Bank::start().await;
        raw_sql(SCHEMA).execute(&bank.pool).await.unwrap();
        let app = Router::new().route("/{cabin}", route).with_state(bank.pool.clone());
        let buy = || send(app.clone(), Request::post("/7"));
        let mut stall = bank.pool.begin().await.unwrap();
        query("SELECT pg_advisory_xact_lock(1)").execute(&mut *stall).await.unwrap();

        let first = tokio::spawn(buy());
        bank.blocks(1).await;
        first.abort(); // as the server does after a disconnect
        assert!(first.await.unwrap_err().is_cancelled());

        let second = tokio::spawn(buy());
        eventually(HANG, "the second request is refused, or sends its INSERT", async || {
            let waiting = bank.number("SELECT count(*) FROM pg_locks WHERE NOT granted").await;
            second.is_finished() || waiting == 2
        })
        .await;
        stall.commit().await.unwrap();
        let status = second.await.unwrap().status().as_u16();

        // The lock on the table waits for each `INSERT` that is still running.
        raw_sql("BEGIN; LOCK TABLE sales; COMMIT").execute(&bank.pool).await.unwrap();
        eventually(HANG, "a retry finds the cabin sold", async || buy().await.status() == 409)
            .await;
        (status, bank.number("SELECT count(*) FROM sales").await)
    }

    #[tokio::test]
    async fn the_advised_layer_gives_one_row_if_a_client_leaves_during_its_insert() {
        let route = as_advised(sell, redlock());

        assert_eq!(sell_after_a_disconnect(route).await, (423, 1));
    }

    #[tokio::test]
    async fn a_layer_with_cancel_gives_two_rows_if_a_client_leaves_during_its_insert() {
        let layer = RedlockLayer::scope_only(redlock()).wait(HANG);
        let route = post(sell).route_layer(layer.on_disconnect(Disconnect::Cancel));

        assert_eq!(sell_after_a_disconnect(route).await, (201, 2));
    }
}
