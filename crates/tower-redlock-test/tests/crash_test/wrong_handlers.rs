//! The crash test can fail: it catches each of these mistakes, and names the harm.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use axum::handler::Handler;
use axum::http::{Request, StatusCode, request::Parts};
use axum::response::IntoResponse;
use axum::{Router, routing::post};
use redlock_core::Redlock;
use tower_redlock::idempotency::{IdempotencyLayer, PendingRecord};
use tower_redlock::records::MemoryRecords;
use tower_redlock_test::{
    self as crash_test, Decision, NoAnswer, Service, abandoned_payments, call, pending_charges,
    retries, second_clicks,
};

/// A route, and the `keep_for` of its layer.
pub(crate) struct Route(axum::routing::MethodRouter, Duration);

pub(crate) fn route<T: 'static>(handler: impl Handler<T, ()>) -> impl Fn() -> Route {
    move || Route(post(handler.clone()), Duration::MAX)
}

impl Service for Route {
    fn router(&self, redlock: Redlock, records: MemoryRecords) -> Router {
        let once = IdempotencyLayer::new(redlock, records)
            .caller(|_: &Parts| "alice")
            .rerun_after(Duration::ZERO)
            .keep_for(self.1);
        Router::new().route("/", self.0.clone().route_layer(once))
    }

    fn request(&self, card: &str) -> Request<String> {
        Request::post("/").body(card.to_owned()).unwrap()
    }
}

async fn charge(record: &PendingRecord) -> Result<Decision, NoAnswer> {
    let id = record.id().to_string();
    crash_test::charge(&id, &id, crash_test::card()).await
}

async fn find(record: &PendingRecord) -> Result<Option<Decision>, NoAnswer> {
    match record.unfinished_since() {
        Some(_) => crash_test::find(&record.id().to_string()).await,
        None => Ok(None),
    }
}

async fn find_or_charge(record: &PendingRecord) -> Result<Decision, NoAnswer> {
    match find(record).await? {
        Some(decision) => Ok(decision),
        None => charge(record).await,
    }
}

fn status(decision: Decision) -> StatusCode {
    match decision {
        Decision::Paid => StatusCode::CREATED,
        Decision::Declined => StatusCode::PAYMENT_REQUIRED,
        _ => StatusCode::BAD_GATEWAY,
    }
}

/// The handlers below each differ from this one by one mistake.
pub(crate) async fn right(record: PendingRecord) -> Result<StatusCode, NoAnswer> {
    let work = record.begin_work();
    Ok(work.finish(status(find_or_charge(&record).await?)))
}

#[test]
fn the_handler_without_a_mistake_survives_retries() {
    retries(route(right));
}

#[test]
#[should_panic(expected = "The buyer was charged 2 times")]
fn a_handler_that_knows_no_order_charges_a_second_click() {
    second_clicks(route(right));
}

#[test]
#[should_panic(expected = "The stored response has expired")]
fn a_response_that_is_kept_for_a_day_lets_a_late_retry_charge_again() {
    retries(|| Route(post(right), Duration::from_hours(24)));
}

#[test]
#[should_panic(expected = "has not answered for 2 hours")]
fn a_handler_that_hangs_after_an_error_does_not_pass() {
    retries(route(async |record: PendingRecord| match right(record).await {
        Ok(status) => status,
        Err(_) => std::future::pending().await,
    }));
}

#[test]
#[should_panic(expected = "told that the payment is done, but was not charged")]
fn a_lookup_that_returns_a_bool_takes_a_declined_card_for_paid() {
    mod provider {
        use tower_redlock::records::RecordId;

        use super::*;

        pub(super) async fn charge(id: RecordId, _cents: u64) -> Result<(), StatusCode> {
            let id = id.to_string();
            match crash_test::charge(&id, &id, crash_test::card()).await {
                Ok(Decision::Paid) => Ok(()),
                Ok(Decision::Declined) => Err(StatusCode::PAYMENT_REQUIRED),
                _ => Err(StatusCode::BAD_GATEWAY),
            }
        }

        pub(super) async fn has_charge(id: RecordId) -> Result<bool, StatusCode> {
            let found = crash_test::find(&id.to_string()).await;
            Ok(found.map_err(|_| StatusCode::BAD_GATEWAY)?.is_some())
        }
    }

    async fn pay(record: PendingRecord, cents: String) -> Result<(StatusCode, String), StatusCode> {
        let cents: u64 = cents.parse().map_err(|_| StatusCode::BAD_REQUEST)?;
        let work = record.begin_work();
        let is_charged =
            record.unfinished_since().is_some() && provider::has_charge(record.id()).await?;
        if !is_charged {
            provider::charge(record.id(), cents).await?;
        }
        Ok(work.finish((StatusCode::CREATED, format!("charged {cents} cents\n"))))
    }

    retries(route(|record| pay(record, "500".into())));
}

/// The README shows this story.
#[test]
#[should_panic(expected = "The buyer was charged 2 times.

What happened in run 10:
  click 1 | The buyer sends good-card with Idempotency-Key 1.
  click 1 |   The service calls `charge`.
  click 1 |     The provider has never seen this key.
  click 1 |     The provider CHARGES good-card.
  click 1 |   FAULT: the call is done, but its answer is lost, and the service crashes.
  click 1 | The buyer waits for 2 days.
  click 1 | The buyer sends good-card with Idempotency-Key 1.
  click 1 |   The service calls `charge`.
  click 1 |     The provider has forgotten the key, which is over a day old.
  click 1 |     The provider CHARGES good-card.
  click 1 | The buyer gets 201 Created.")]
fn a_handler_without_a_lookup_charges_a_late_retry() {
    retries(route(async |record: PendingRecord| {
        let work = record.begin_work();
        Ok::<_, NoAnswer>(work.finish(status(charge(&record).await?)))
    }));
}

#[test]
#[should_panic(expected = "The buyer was charged 2 times")]
fn a_new_key_for_the_provider_charges_a_quick_retry() {
    retries(route(async |record: PendingRecord, card: String| {
        let work = record.begin_work();
        let key = format!("{:?}", tokio::time::Instant::now());
        let decision = match find(&record).await? {
            Some(decision) => decision,
            None => crash_test::charge(&key, &record.id().to_string(), &card).await?,
        };
        Ok::<_, NoAnswer>(work.finish(status(decision)))
    }));
}

/// This takes two faults.
#[test]
#[should_panic(expected = "The buyer was charged 2 times")]
fn a_failed_search_that_counts_as_not_found_charges_twice() {
    retries(route(async |record: PendingRecord| {
        let work = record.begin_work();
        let decision = match find(&record).await {
            Ok(Some(decision)) => decision,
            _ => charge(&record).await?,
        };
        Ok::<_, NoAnswer>(work.finish(status(decision)))
    }));
}

/// A 5xx would leave the request unfinished even without `begin_work`.
#[test]
#[should_panic(expected = "no final answer")]
fn begin_work_after_the_charge_replays_the_4xx_for_a_timeout_for_ever() {
    retries(route(async |record: PendingRecord| {
        let decision = find_or_charge(&record).await.map_err(|_| StatusCode::LOCKED)?;
        Ok::<_, StatusCode>(record.begin_work().finish(status(decision)))
    }));
}

#[test]
#[should_panic(expected = "The buyer was charged 2 times")]
fn discard_after_a_timeout_charges_twice() {
    retries(route(async |record: PendingRecord| {
        let work = record.begin_work();
        match find_or_charge(&record).await {
            Ok(decision) => work.finish(status(decision).into_response()),
            Err(error) => record.discard(error.into_response()),
        }
    }));
}

#[test]
#[should_panic(expected = "was charged, but was told that the payment has failed")]
fn a_timeout_that_counts_as_a_decline_hides_a_charge() {
    retries(route(async |record: PendingRecord| {
        let work = record.begin_work();
        work.finish(status(find_or_charge(&record).await.unwrap_or(Decision::Declined)))
    }));
}

#[test]
#[should_panic(expected = "The final answer for good-card is 402")]
fn a_handler_that_declines_each_card_does_not_pass() {
    retries(route(async || call("check", || StatusCode::PAYMENT_REQUIRED).await));
}

#[test]
#[should_panic(expected = "The service has panicked")]
fn an_unwrap_of_a_failed_call_is_not_taken_for_a_simulated_crash() {
    retries(route(async |record: PendingRecord| right(record).await.unwrap()));
}

#[test]
#[should_panic(expected = "Nothing was interrupted")]
fn a_handler_that_calls_no_fake_does_not_pass() {
    retries(route(async || StatusCode::CREATED));
}

#[test]
#[should_panic(expected = "A crash was swallowed")]
fn a_call_in_a_spawned_task_does_not_pass() {
    retries(route(async |record: PendingRecord| {
        tokio::spawn(call("mail", || ()));
        right(record).await
    }));
}

#[test]
#[should_panic(expected = "makes other calls than in an earlier run")]
fn a_handler_that_differs_between_runs_does_not_pass() {
    static IS_FIRST: AtomicBool = AtomicBool::new(true);
    retries(route(async |record: PendingRecord| {
        if IS_FIRST.swap(false, Relaxed) {
            call("connect", || ()).await?;
        }
        right(record).await
    }));
}

#[test]
#[should_panic(expected = "Look for an endless loop")]
fn a_handler_that_calls_for_ever_does_not_pass() {
    retries(route(async || while call("poll", || ()).await.is_ok() {}));
}

#[tokio::test]
#[should_panic(expected = "Call it from a plain `#[test]`")]
async fn a_scenario_inside_of_a_runtime_says_what_to_do() {
    retries(route(right));
}

#[test]
#[should_panic(expected = "Implement `Service::booked_payments`")]
fn abandoned_payments_do_not_pass_without_books() {
    abandoned_payments(route(right));
}

#[test]
fn a_5xx_for_a_pending_charge_passes() {
    pending_charges(route(right));
}

/// Answers a pending charge with this status.
fn while_pending(answer: StatusCode, is_stored: bool) -> impl Fn() -> Route {
    route(move |record: PendingRecord| async move {
        let work = record.begin_work();
        Ok::<_, NoAnswer>(match find_or_charge(&record).await? {
            Decision::Pending if is_stored => work.finish(answer),
            Decision::Pending => answer,
            decision => work.finish(status(decision)),
        })
    })
}

#[test]
fn a_202_for_a_pending_charge_passes() {
    pending_charges(while_pending(StatusCode::ACCEPTED, false));
}

#[test]
#[should_panic(expected = "still gets a 202 after the decision")]
fn a_stored_202_without_books_hides_the_decision() {
    pending_charges(while_pending(StatusCode::ACCEPTED, true));
}

#[test]
#[should_panic(expected = "told that the payment is done, but was not charged")]
fn a_201_for_a_pending_charge_does_not_pass_even_if_a_retry_corrects_it() {
    pending_charges(while_pending(StatusCode::CREATED, false));
}

#[test]
#[should_panic(expected = "The final answer for good-card is 402")]
fn a_402_for_a_pending_charge_does_not_pass_even_if_a_retry_corrects_it() {
    pending_charges(while_pending(StatusCode::PAYMENT_REQUIRED, false));
}

#[test]
#[should_panic(expected = "The buyer was charged 2 times")]
fn a_pending_charge_that_counts_as_none_is_charged_again() {
    pending_charges(route(async |record: PendingRecord| {
        let work = record.begin_work();
        let decision = match find(&record).await? {
            None | Some(Decision::Pending) => charge(&record).await?,
            Some(decision) => decision,
        };
        Ok::<_, NoAnswer>(work.finish(status(decision)))
    }));
}
