//! The example under the crash test, with a fake database and the fake provider.

use std::sync::{Arc, Mutex};

use axum::{BoxError, Router, http::Request};
use orders::{Decision, Order, Orders, Payment, Provider, User};
use redlock_core::Redlock;
use tower_redlock::records::MemoryRecords;
use tower_redlock_test::{self as crash_test, Service, call};

#[test]
fn an_order_is_paid_once_through_one_fault() {
    crash_test::retries(OneFault::default);
}

#[test]
fn a_pending_charge_is_awaited_through_one_fault() {
    crash_test::pending_charges(OneFault::default);
}

mod long_runs {
    use super::*;

    #[test]
    fn an_order_is_paid_once_through_crashes_and_retries() {
        crash_test::retries(Shop::default);
    }

    #[test]
    fn an_order_is_paid_once_through_a_second_click_with_another_card() {
        crash_test::second_clicks(Shop::default);
    }

    #[test]
    fn the_job_books_the_payment_of_a_buyer_who_has_left() {
        crash_test::abandoned_payments(Shop::default);
    }

    #[test]
    fn an_order_is_paid_once_by_a_charge_that_is_pending_for_days() {
        crash_test::pending_charges(Shop::default);
    }
}

/// A shop with one order. `None` is that order while it has no payment.
#[derive(Clone, Default)]
pub struct Shop(pub Arc<Mutex<Option<Order>>>);

impl Service for Shop {
    fn router(&self, redlock: Redlock, records: MemoryRecords) -> Router {
        orders::app_with_job(redlock, records, self.clone(), FakeProvider).unwrap().0
    }

    fn request(&self, card: &str) -> Request<String> {
        let request = Request::post("/orders/7/pay").extension(User("alice".into()));
        request.body(card.to_owned()).unwrap()
    }

    fn booked_payments(&self) -> Option<usize> {
        Some(self.0.lock().unwrap().iter().filter(|order| order.is_paid).count())
    }

    async fn job(&self, redlock: Redlock, records: MemoryRecords) -> Result<(), BoxError> {
        orders::app_with_job(redlock, records, self.clone(), FakeProvider)?.1.run_once().await
    }
}

/// The shop with a search that is short enough for each run of the tests.
#[derive(Default)]
struct OneFault(Shop);

impl Service for OneFault {
    fn router(&self, redlock: Redlock, records: MemoryRecords) -> Router {
        self.0.router(redlock, records)
    }

    fn request(&self, card: &str) -> Request<String> {
        self.0.request(card)
    }

    fn booked_payments(&self) -> Option<usize> {
        self.0.booked_payments()
    }

    fn max_faults(&self) -> Option<usize> {
        Some(1)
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
        let row = Arc::clone(&self.0);
        let reference = payment.reference.clone();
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

    async fn open_orders(&self) -> Result<Vec<(i64, Order)>, BoxError> {
        let row = Arc::clone(&self.0);
        let order = call("open_orders", move || row.lock().unwrap().clone()).await?;
        Ok(order.into_iter().filter(|order| !order.is_paid).map(|order| (7, order)).collect())
    }
}

#[derive(Clone)]
pub struct FakeProvider;

impl Provider for FakeProvider {
    async fn charge(&self, payment: &Payment, _cents: i64) -> Result<Decision, BoxError> {
        let Payment { reference, card } = payment;
        convert(crash_test::charge(reference, reference, card).await?)
    }

    async fn find(&self, reference: &str) -> Result<Option<Decision>, BoxError> {
        crash_test::find(reference).await?.map(convert).transpose()
    }
}

fn convert(decision: crash_test::Decision) -> Result<Decision, BoxError> {
    match decision {
        crash_test::Decision::Paid => Ok(Decision::Paid),
        crash_test::Decision::Declined => Ok(Decision::Declined),
        _ => Err("the charge is pending".into()),
    }
}
