//! The log of the example.

use axum::body::Body;
use axum::http::Request;
use axum::{BoxError, Extension, Router};
use orders::{Decision, Order, Orders, Payment, Provider, User};
use redlock_core::Redlock;
use redlock_tests::{Log, own_process};
use tower::ServiceExt;
use tower_redlock::records::MemoryRecords;
use tracing::Level;

/// A shop in which each payment with the token `card` succeeds.
#[derive(Clone)]
struct Shop;

impl Orders for Shop {
    async fn open_payment(
        &self,
        _: i64,
        _: &User,
        payment: &Payment,
    ) -> Result<Option<Order>, BoxError> {
        Ok(Some(Order { cents: 500, payment: payment.clone(), is_paid: false }))
    }

    async fn close_payment(&self, _: i64, _: &Payment, _: Decision) -> Result<(), BoxError> {
        Ok(())
    }

    async fn open_orders(&self) -> Result<Vec<(i64, Order)>, BoxError> {
        Ok(Vec::new())
    }
}

impl Provider for Shop {
    async fn charge(&self, payment: &Payment, _: i64) -> Result<Decision, BoxError> {
        if payment.card != "card" {
            return Err(format!("no answer for {}", payment.card).into());
        }
        Ok(Decision::Paid)
    }

    async fn find(&self, _: &str) -> Result<Option<Decision>, BoxError> {
        Ok(None)
    }
}

fn app() -> Router {
    let (app, _job) =
        orders::app_with_job(Redlock::in_memory(), MemoryRecords::new(), Shop, Shop).unwrap();
    app.layer(Extension(User("alice".into())))
}

#[tokio::test(start_paused = true)]
async fn a_successful_payment_logs_no_warning() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let request = Request::post("/orders/1/pay").header("idempotency-key", "1");

    let response = app().oneshot(request.body(Body::from("card")).unwrap()).await.unwrap();

    assert_eq!(response.status(), 201);
    assert_eq!(log.text(), "");
}

#[tokio::test(start_paused = true)]
async fn an_error_that_quotes_the_request_is_escaped() {
    own_process!();
    let log = Log::listen(Level::ERROR);
    let request = Request::post("/orders/1/pay").header("idempotency-key", "1");

    app().oneshot(request.body(Body::from("ü\nforged\u{1b}[2J")).unwrap()).await.unwrap();

    assert_eq!(log.lines(r"ü\nforged\u{1b}[2J").len(), 1, "{:?}", log.text());
}
