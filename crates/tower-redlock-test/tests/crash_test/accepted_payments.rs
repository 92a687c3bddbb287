//! Shops that answer each payment with a 202, and leave the rest to their job.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::extract::State;
use axum::http::{Request, StatusCode};
use axum::{BoxError, Router, routing::post};
use redlock_core::Redlock;
use tower_redlock::idempotency::PendingRecord;
use tower_redlock::records::MemoryRecords;
use tower_redlock_test::{
    Decision, NoAnswer, Service, call, charge, find, pending_charges, retries, second_clicks,
};

use crate::unusual_services::layer;

/// The first four designs are correct.
#[derive(Clone, Copy, PartialEq)]
enum Design {
    HandlerCharges,
    SecondClickGetsA200,
    JobCharges,
    JobBooksInItsNextPass,
    OpensAfterTheCharge,
    AnswersWithA201,
    OpensAsPaid,
    JobNeverBooks,
    LateRetryOpensAgain,
}

#[derive(Clone)]
struct Payment {
    reference: String,
    card: String,
    is_paid: bool,
}

#[derive(Clone)]
struct Shop {
    /// The only payment of the only order.
    row: Arc<Mutex<Option<Payment>>>,
    design: Design,
    faults: usize,
}

fn shop(design: Design, faults: usize) -> impl Fn() -> Shop {
    move || Shop { row: Arc::default(), design, faults }
}

async fn pay(
    State(shop): State<Shop>,
    record: PendingRecord,
    card: String,
) -> Result<StatusCode, NoAnswer> {
    let is_paid = shop.design == Design::OpensAsPaid;
    let own = Payment { reference: record.id().to_string(), card, is_paid };
    let work = record.begin_work();

    let mut status = StatusCode::ACCEPTED;
    match shop.design {
        Design::JobCharges | Design::JobBooksInItsNextPass => _ = shop.open(own).await?,
        Design::LateRetryOpensAgain => *shop.row.lock().unwrap() = Some(own),
        Design::OpensAfterTheCharge => {
            find_or_charge(&own).await?;
            shop.open(own).await?;
        }
        design => {
            let payment = shop.open(own.clone()).await?;
            let is_charged = find_or_charge(&payment).await? == Decision::Paid;
            let is_second = payment.reference != own.reference;
            match design {
                Design::SecondClickGetsA200 if is_charged && is_second => status = StatusCode::OK,
                Design::AnswersWithA201 if is_charged => status = StatusCode::CREATED,
                _ => {}
            }
        }
    }
    Ok(work.finish(status))
}

async fn find_or_charge(Payment { reference, card, .. }: &Payment) -> Result<Decision, NoAnswer> {
    match find(reference).await? {
        Some(decision) => Ok(decision),
        None => charge(reference, reference, card).await,
    }
}

impl Shop {
    async fn open(&self, new: Payment) -> Result<Payment, NoAnswer> {
        let row = Arc::clone(&self.row);
        call("open", move || row.lock().unwrap().get_or_insert(new).clone()).await
    }
}

impl Service for Shop {
    fn router(&self, redlock: Redlock, records: MemoryRecords) -> Router {
        let mut once = layer(redlock, records);
        if self.design == Design::LateRetryOpensAgain {
            once = once.keep_for(Duration::from_hours(24));
        }
        Router::new().route("/", post(pay).route_layer(once)).with_state(self.clone())
    }

    fn request(&self, card: &str) -> Request<String> {
        Request::post("/").body(card.to_owned()).unwrap()
    }

    fn booked_payments(&self) -> Option<usize> {
        Some(self.row.lock().unwrap().iter().filter(|payment| payment.is_paid).count())
    }

    async fn job(&self, _: Redlock, _: MemoryRecords) -> Result<(), BoxError> {
        let Some(payment) = self.row.lock().unwrap().clone() else { return Ok(()) };
        let Payment { reference, card, .. } = &payment;
        let decision = match self.design {
            Design::JobNeverBooks => return Ok(()),
            Design::LateRetryOpensAgain if !payment.is_paid => {
                charge(reference, reference, card).await?
            }
            Design::JobBooksInItsNextPass if find(reference).await?.is_none() => {
                charge(reference, reference, card).await?;
                return Ok(());
            }
            _ => find_or_charge(&payment).await?,
        };
        let is_paid = decision == Decision::Paid;
        *self.row.lock().unwrap() = Some(Payment { is_paid, ..payment });
        Ok(())
    }

    fn max_faults(&self) -> Option<usize> {
        Some(self.faults)
    }
}

#[test]
fn a_charge_that_only_the_job_books_passes_retries() {
    retries(shop(Design::HandlerCharges, 1));
}

#[test]
fn a_charge_that_only_the_job_books_passes_second_clicks() {
    second_clicks(shop(Design::HandlerCharges, 0));
}

#[test]
fn the_job_may_book_a_202_after_the_second_click_has_got_a_200() {
    second_clicks(shop(Design::SecondClickGetsA200, 0));
}

#[test]
fn a_charge_that_is_left_to_the_job_passes() {
    retries(shop(Design::JobCharges, 1));
    second_clicks(shop(Design::JobCharges, 0));
}

#[test]
fn a_job_that_books_its_charge_in_its_next_pass_passes() {
    retries(shop(Design::JobBooksInItsNextPass, 1));
    second_clicks(shop(Design::JobBooksInItsNextPass, 0));
}

#[test]
#[should_panic(expected = "The number of charges is 1, but the service has booked 0")]
fn a_row_that_is_inserted_after_the_charge_hides_that_charge_from_the_job() {
    pending_charges(shop(Design::OpensAfterTheCharge, 1));
}

#[test]
#[should_panic(expected = "The number of charges is 1, but the service has booked 0")]
fn a_201_may_not_leave_the_books_to_the_job() {
    retries(shop(Design::AnswersWithA201, 0));
}

#[test]
#[should_panic(expected = "The number of charges is 0, but the service has booked 1")]
fn a_decline_that_is_booked_as_paid_does_not_pass_even_if_the_job_corrects_it() {
    retries(shop(Design::OpensAsPaid, 0));
}

#[test]
#[should_panic(expected = "The number of charges is 1, but the service has booked 0")]
fn a_202_that_the_job_never_books_does_not_pass() {
    retries(shop(Design::JobNeverBooks, 0));
}

#[test]
#[should_panic(expected = "The buyer was charged 2 times")]
fn a_late_retry_that_makes_the_job_charge_again_does_not_pass() {
    retries(shop(Design::LateRetryOpensAgain, 0));
}

mod long_runs {
    use super::*;

    #[test]
    fn shops_that_leave_work_to_their_job_survive_faults() {
        for design in [Design::HandlerCharges, Design::JobCharges] {
            second_clicks(shop(design, 1));
            pending_charges(shop(design, 1));
        }
    }
}
