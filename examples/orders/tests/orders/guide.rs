//! The code of the crash test's README, in a shop whose database is not behind a trait.

use std::fmt::Debug;

use axum::http::{Request, StatusCode};
use axum::{BoxError, Router, routing::post};
use redlock_core::Redlock;
use redlock_tests::assert_printed;
use sqlx::SqlitePool;
use sqlx::sqlite::SqliteConnectOptions;
use tower_redlock::records::MemoryRecords;
use tower_redlock_test::{Decision, Service, block_on, charge, find};

use crate::statements::*;

// The recipe begins.
async fn sql<T: Debug + Send + 'static>(
    _name: &'static str,
    statement: impl Future<Output = sqlx::Result<T>> + Send + 'static,
) -> Result<T, BoxError> {
    #[cfg(test)]
    return Ok(tower_redlock_test::call_async(_name, statement).await??);
    #[cfg(not(test))]
    Ok(statement.await?)
}
// The recipe ends.

#[rustfmt::skip]
async fn mark_as_paid(pool: &SqlitePool, id: i64, reference: String) -> Result<(), BoxError> {
    // The recipe begins.
    let pool = pool.clone(); // the future owns its values, because a late call outlives its request
    sql("mark_as_paid", async move { sqlx::query(MARK_AS_PAID).bind(id).bind(reference).execute(&pool).await }).await?;
    // The recipe ends.
    Ok(())
}

/// Each click has another card, so the card serves as the reference.
async fn pay(pool: &SqlitePool, card: &str) -> Result<StatusCode, BoxError> {
    loop {
        let open = sqlx::query_as(OPEN_PAYMENT).bind(7).bind("alice");
        let open = open.bind(card.to_owned()).bind(card.to_owned());
        let db = pool.clone();
        let (_, held, _, is_paid): (i64, String, String, bool) =
            sql("open_payment", async move { open.fetch_all(&db).await }).await?.remove(0);
        if is_paid || finish_payment(pool, &held).await? == Decision::Paid {
            return Ok(StatusCode::OK);
        } else if held == card {
            return Ok(StatusCode::PAYMENT_REQUIRED);
        }
    }
}

async fn finish_payment(pool: &SqlitePool, card: &str) -> Result<Decision, BoxError> {
    let decision = match find(card).await? {
        Some(decision) => decision,
        None => charge(card, card, card).await?,
    };
    match decision {
        Decision::Paid => mark_as_paid(pool, 7, card.to_owned()).await?,
        Decision::Declined => {
            let remove = sqlx::query(REMOVE_PAYMENT).bind(7).bind(card.to_owned());
            let pool = pool.clone();
            sql("remove_payment", async move { remove.execute(&pool).await }).await?;
        }
        _ => return Err("the charge is pending".into()),
    }
    Ok(decision)
}

async fn finish_open_payments(_: &Redlock, pool: &SqlitePool) -> Result<(), BoxError> {
    let list = sqlx::query_as::<_, (i64, i64, String, String)>(OPEN_ORDERS);
    let db = pool.clone();
    for (.., card) in sql("open_orders", async move { list.fetch_all(&db).await }).await? {
        finish_payment(pool, &card).await?;
    }
    Ok(())
}

struct Shop(SqlitePool);

#[rustfmt::skip]
impl Service for Shop {
    fn router(&self, _: Redlock, _: MemoryRecords) -> Router {
        let pool = self.0.clone();
        let pay = |card: String| async move { pay(&pool, &card).await.unwrap_or(StatusCode::BAD_GATEWAY) };
        Router::new().route("/", post(pay))
    }

    fn request(&self, card: &str) -> Request<String> {
        Request::post("/").body(card.to_owned()).unwrap()
    }

    // The recipe begins.
    fn booked_payments(&self) -> Option<usize> {
        Some(block_on(sqlx::query("SELECT id FROM orders WHERE is_paid").fetch_all(&self.0)).unwrap().len())
    }

    async fn job(&self, redlock: Redlock, _records: MemoryRecords) -> Result<(), BoxError> {
        finish_open_payments(&redlock, &self.0).await // one pass, without the loop
    }
    // The recipe ends.
}

#[test]
fn the_guide_prints_this_code() {
    let guide = include_str!("../../../../crates/tower-redlock-test/README.md");
    assert_printed(guide, include_str!("guide.rs"));
}

#[rustfmt::skip]
mod long_runs {
    use super::*;

    // The recipe begins.
    #[test]
    fn an_order_is_paid_once() {
        let folder = tempfile::tempdir().unwrap();
        let file = SqliteConnectOptions::new().filename(folder.path().join("shop.db")).create_if_missing(true);
        let pool = block_on(SqlitePool::connect_with(file.pragma("synchronous", "OFF"))).unwrap();
        block_on(sqlx::raw_sql(CREATE_TABLE).execute(&pool)).unwrap();

        tower_redlock_test::second_clicks(|| {
            let reset = "DELETE FROM orders; INSERT INTO orders (id, buyer, cents) VALUES (7, 'alice', 500)";
            block_on(sqlx::raw_sql(reset).execute(&pool)).unwrap();
            Shop(pool.clone())
        });
    }
    // The recipe ends.
}
