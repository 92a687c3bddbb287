//! The example under the crash test, with a fake database and the fake provider.

use std::sync::{Arc, Mutex};

use axum::{BoxError, Router, http::Request};
use orders::{Decision, Order, Orders, Payment, Provider, User};
use redlock_core::Redlock;
use tower_redlock::idempotency::MemoryRecords;

use crate::crash_test::{self, Service, call};

#[test]
fn an_order_is_paid_once_through_crashes_and_retries() {
    crash_test::retries(Shop::default);
}

#[test]
fn an_order_is_paid_once_through_a_second_click_with_another_card() {
    crash_test::second_clicks(Shop::default);
}

/// A shop with one order. `None` is that order while it has no payment.
#[derive(Clone, Default)]
pub struct Shop(pub Arc<Mutex<Option<Order>>>);

impl Service for Shop {
    fn router(&self, redlock: Redlock, records: MemoryRecords) -> Router {
        orders::app(redlock, records, self.clone(), FakeProvider).unwrap()
    }

    fn request(&self, card: &str) -> Request<String> {
        let request = Request::post("/orders/7/pay").extension(User("alice".into()));
        request.body(card.to_owned()).unwrap()
    }

    fn booked_payments(&self) -> Option<usize> {
        Some(self.0.lock().unwrap().iter().filter(|order| order.is_paid).count())
    }
}

/// Each SQL statement is one `call`.
impl Orders for Shop {
    async fn open_payment(
        &self,
        _id: i64,
        _buyer: &User,
        payment: &Payment,
    ) -> Result<Option<Order>, BoxError> {
        let row = Arc::clone(&self.0);
        let new = Order { cents: 500, payment: payment.clone(), is_paid: false };
        let update = move || row.lock().unwrap().get_or_insert(new).clone();
        Ok(Some(call("open_payment", update).await?))
    }

    async fn close_payment(
        &self,
        _id: i64,
        payment: &Payment,
        decision: Decision,
    ) -> Result<(), BoxError> {
        let (row, reference) = (Arc::clone(&self.0), payment.reference.clone());
        let update = move || {
            let mut row = row.lock().unwrap();
            if let Some(order) = &mut *row
                && order.payment.reference == reference
                && !order.is_paid
            {
                match decision {
                    Decision::Paid => order.is_paid = true,
                    Decision::Declined => *row = None,
                }
            }
        };
        Ok(call("close_payment", update).await?)
    }
}

#[derive(Clone)]
pub struct FakeProvider;

impl Provider for FakeProvider {
    async fn charge(&self, payment: &Payment, _cents: i64) -> Result<Decision, BoxError> {
        let Payment { reference, card } = payment;
        Ok(convert(crash_test::charge(reference, reference, card).await?))
    }

    async fn find(&self, reference: &str) -> Result<Option<Decision>, BoxError> {
        Ok(crash_test::find(reference).await?.map(convert))
    }
}

fn convert(decision: crash_test::Decision) -> Decision {
    match decision {
        crash_test::Decision::Paid => Decision::Paid,
        crash_test::Decision::Declined => Decision::Declined,
    }
}
