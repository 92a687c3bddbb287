//! A shop with one order and a job, and the mistakes that it can make.

use std::sync::{Arc, Mutex};

use axum::extract::State;
use axum::http::{Request, StatusCode, request::Parts};
use axum::{BoxError, Router, routing::post};
use redlock_core::Redlock;
use tower_redlock::idempotency::{IdempotencyLayer, PendingRecord};
use tower_redlock::records::MemoryRecords;
use tower_redlock_test::{
    Decision, NoAnswer, Service, abandoned_payments, call, charge, find, pending_charges, retries,
    second_clicks,
};

#[derive(Clone, Copy, PartialEq)]
enum Mistake {
    None,
    RemovesAnyPayment,
    RemovesAnyOpenPayment,
    NeverMarksAsPaid,
    JobDeclinesWhatIsNotFound,
    JobDeclinesWhatIsPending,
    JobDeclinesAfterAnError,
    JobNeverEnds,
}

#[derive(Clone)]
struct Payment {
    reference: String,
    card: String,
    is_paid: bool,
}

#[derive(Clone)]
struct Shop(Arc<Mutex<Option<Payment>>>, Mistake);

fn shop(mistake: Mistake) -> impl Fn() -> Shop {
    move || Shop(Arc::default(), mistake)
}

async fn pay(
    State(shop): State<Shop>,
    record: PendingRecord,
    card: String,
) -> Result<StatusCode, NoAnswer> {
    let own = Payment { reference: record.id().to_string(), card, is_paid: false };
    let work = record.begin_work();
    loop {
        let row = Arc::clone(&shop.0);
        let new = own.clone();
        let payment = call("open", move || row.lock().unwrap().get_or_insert(new).clone()).await?;
        let decision = decide(&payment).await?;
        shop.close(&payment, decision).await?;
        let status = match decision {
            Decision::Paid => StatusCode::OK,
            Decision::Declined if payment.reference != own.reference => continue,
            Decision::Declined => StatusCode::PAYMENT_REQUIRED,
            _ => StatusCode::ACCEPTED,
        };
        return Ok(work.finish(status));
    }
}

async fn decide(Payment { reference, card, is_paid }: &Payment) -> Result<Decision, NoAnswer> {
    if *is_paid {
        return Ok(Decision::Paid);
    }
    match find(reference).await? {
        Some(decision) => Ok(decision),
        None => charge(reference, reference, card).await,
    }
}

impl Shop {
    async fn close(&self, payment: &Payment, decision: Decision) -> Result<(), NoAnswer> {
        let Self(row, mistake) = self.clone();
        let reference = payment.reference.clone();
        call("close", move || {
            let mut row = row.lock().unwrap();
            let Some(held) = &mut *row else { return };
            match (decision, mistake) {
                (Decision::Paid, Mistake::NeverMarksAsPaid) => {}
                (Decision::Declined, Mistake::RemovesAnyPayment) => *row = None,
                _ if held.is_paid => {}
                (Decision::Declined, Mistake::RemovesAnyOpenPayment) => *row = None,
                _ if held.reference != reference => {}
                (Decision::Paid, _) => held.is_paid = true,
                (Decision::Declined, _) => *row = None,
                _ => {}
            }
        })
        .await
    }
}

impl Service for Shop {
    fn router(&self, redlock: Redlock, records: MemoryRecords) -> Router {
        let once = IdempotencyLayer::new(redlock, records)
            .caller(|_: &Parts| "alice")
            .safe_to_repeat()
            .keep_for(std::time::Duration::MAX);
        Router::new().route("/", post(pay).route_layer(once)).with_state(self.clone())
    }

    fn request(&self, card: &str) -> Request<String> {
        Request::post("/").body(card.to_owned()).unwrap()
    }

    fn booked_payments(&self) -> Option<usize> {
        Some(self.0.lock().unwrap().iter().filter(|payment| payment.is_paid).count())
    }

    async fn job(&self, _: Redlock, _: MemoryRecords) -> Result<(), BoxError> {
        let row = Arc::clone(&self.0);
        let held = call("list", move || row.lock().unwrap().clone()).await?;
        let Some(payment) = held.filter(|payment| !payment.is_paid) else { return Ok(()) };
        let decision = match self.1 {
            Mistake::JobDeclinesWhatIsNotFound => {
                find(&payment.reference).await?.unwrap_or(Decision::Declined)
            }
            Mistake::JobDeclinesWhatIsPending => match decide(&payment).await? {
                Decision::Paid => Decision::Paid,
                _ => Decision::Declined,
            },
            Mistake::JobDeclinesAfterAnError => {
                decide(&payment).await.unwrap_or(Decision::Declined)
            }
            Mistake::JobNeverEnds => std::future::pending().await,
            _ => decide(&payment).await?,
        };
        Ok(self.close(&payment, decision).await?)
    }
}

struct WithoutJob(Shop);

impl Service for WithoutJob {
    fn router(&self, redlock: Redlock, records: MemoryRecords) -> Router {
        self.0.router(redlock, records)
    }

    fn request(&self, card: &str) -> Request<String> {
        self.0.request(card)
    }

    fn booked_payments(&self) -> Option<usize> {
        self.0.booked_payments()
    }
}

#[test]
fn a_stored_202_passes_if_the_job_books_the_decision() {
    pending_charges(shop(Mistake::None));
}

#[test]
#[should_panic(expected = "The number of charges is 1, but the service has booked 0")]
fn a_stored_202_without_a_job_is_never_booked() {
    pending_charges(|| WithoutJob(shop(Mistake::None)()));
}

#[test]
#[should_panic(expected = "The number of charges is 1, but the service has booked 0")]
fn a_charge_that_is_not_booked_does_not_pass() {
    retries(shop(Mistake::NeverMarksAsPaid));
}

#[test]
#[should_panic(expected = "The number of charges is 1, but the service has booked 0")]
fn a_decline_that_removes_any_payment_loses_that_of_the_second_click() {
    second_clicks(shop(Mistake::RemovesAnyPayment));
}

#[test]
#[should_panic(expected = "the call is delayed by 30 milliseconds")]
fn a_late_decline_that_removes_any_open_payment_lands_inside_of_the_other_click() {
    second_clicks(shop(Mistake::RemovesAnyOpenPayment));
}

#[test]
#[should_panic(expected = "The number of charges is 1, but the service has booked 0")]
fn a_job_that_removes_any_open_payment_loses_that_of_a_click_beside_it() {
    abandoned_payments(shop(Mistake::RemovesAnyOpenPayment));
}

#[test]
#[should_panic(expected = "The service has no job")]
fn a_shop_without_a_job_loses_the_charge_of_a_buyer_who_leaves() {
    abandoned_payments(|| WithoutJob(shop(Mistake::None)()));
}

#[test]
#[should_panic(expected = "The number of charges is 1, but the service has booked 0")]
fn a_job_that_takes_not_found_for_a_decline_loses_a_charge() {
    abandoned_payments(shop(Mistake::JobDeclinesWhatIsNotFound));
}

#[test]
#[should_panic(expected = "job     |   FAULT")]
fn a_job_that_takes_an_error_for_a_decline_loses_a_charge() {
    abandoned_payments(shop(Mistake::JobDeclinesAfterAnError));
}

#[test]
#[should_panic(expected = "The number of charges is 1, but the service has booked 0")]
fn a_job_that_takes_a_pending_charge_for_a_decline_loses_it() {
    pending_charges(shop(Mistake::JobDeclinesWhatIsPending));
}

#[test]
#[should_panic(expected = "The job has not ended for 2 hours")]
fn a_job_that_never_ends_does_not_pass() {
    abandoned_payments(shop(Mistake::JobNeverEnds));
}

mod long_runs {
    use super::*;

    #[test]
    fn the_shop_without_a_mistake_survives_second_clicks_and_buyers_who_leave() {
        second_clicks(shop(Mistake::None));
        abandoned_payments(shop(Mistake::None));
    }
}
