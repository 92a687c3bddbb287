//! The example's statements on PostgreSQL, with the types that `SqliteOrders` binds and reads.

use redlock_tests::{HANG, Postgres, eventually};
use sqlx::{PgPool, query, query_as, query_scalar};

use crate::statements::*;

#[tokio::test]
async fn the_statements_pay_an_order_on_postgresql() {
    let server = Postgres::start();
    let url = server.url("postgres");
    let pool = &eventually(HANG, "PostgreSQL", async || PgPool::connect(&url).await).await;
    query(CREATE_TABLE).execute(pool).await.unwrap();
    query("INSERT INTO orders (id, buyer, cents) VALUES (7, 'alice', 500)")
        .execute(pool)
        .await
        .unwrap();

    let open = async |reference: &str| -> (i64, String, String, bool) {
        let open = query_as(OPEN_PAYMENT).bind(7_i64).bind("alice").bind(reference).bind("card");
        open.fetch_one(pool).await.unwrap()
    };
    let change = async |statement: &'static str, reference: &str| {
        query(statement).bind(7_i64).bind(reference).execute(pool).await.unwrap().rows_affected()
    };
    let list = async || -> Vec<(i64, i64, String, String)> {
        query_as(OPEN_ORDERS).fetch_all(pool).await.unwrap()
    };

    assert_eq!(open("a").await, (500, "a".into(), "card".into(), false));
    assert_eq!(open("b").await.1, "a");
    assert_eq!(list().await, [(7, 500, "a".into(), "card".into())]);
    query(CREATE_INDEX).execute(pool).await.unwrap();
    assert_eq!(change(REMOVE_PAYMENT, "a").await, 1);
    assert_eq!(open("b").await.1, "b");
    let (webhook, click) = tokio::join!(change(MARK_AS_PAID, "b"), change(MARK_AS_PAID, "b"));
    assert_eq!(webhook + click, 1);
    let is_paid = query_scalar::<_, bool>(IS_PAID_BY).bind(7_i64).bind("b");
    assert!(is_paid.fetch_one(pool).await.unwrap());
    assert_eq!(list().await, []);
}
