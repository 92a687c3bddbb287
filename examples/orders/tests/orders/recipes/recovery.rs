//! The recovery task from the API docs, and the mistakes that such a task can make.

use std::time::{Duration, SystemTime};

use axum::http::{Request, StatusCode};
use axum::{BoxError, Router, routing::post};
use redlock_core::Redlock;
use tower_redlock::idempotency::{PendingRecord, Recovery};
use tower_redlock::records::{MemoryRecords, RecordId, WriteResult};
use tower_redlock_test::{self as fake, Service, pending_charges};

use super::payments::{self, Booking};
use super::{Decision, layer, provider};

const HOUR: Duration = Duration::from_hours(1);

/// The payment service's handler with its table. It leaves requests that are a day old to an
/// operator, and has to pass all the same.
async fn pay(record: PendingRecord) -> Result<StatusCode, StatusCode> {
    let reference = &record.id().reference();
    let work = record.begin_work();
    payments::open(reference, 500).await.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
    let earlier = match record.unfinished_since() {
        Some(since) if since + 24 * HOUR < SystemTime::now() => return Err(StatusCode::CONFLICT),
        Some(_) => provider::find(reference, 500).await?,
        None => None,
    };
    let decision = match earlier {
        Some(decision) => decision,
        None => provider::start_charge(reference, 500).await?.decided()?,
    };
    payments::book(reference, &decision).await.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
    Ok(work.finish(match decision {
        Decision::Paid => StatusCode::CREATED,
        Decision::Declined => StatusCode::PAYMENT_REQUIRED,
    }))
}

include!("../../../../../crates/tower-redlock/tests/idempotency/recipes/recovery/task.rs");

/// The service of the manual, with this number of faults.
struct Printed(usize);

fn printed(faults: usize) -> Printed {
    payments::reset();
    Printed(faults)
}

impl Service for Printed {
    fn router(&self, redlock: Redlock, records: MemoryRecords) -> Router {
        Router::new().route("/", post(pay).route_layer(layer(redlock, records)))
    }

    fn request(&self, _card: &str) -> Request<String> {
        super::request()
    }

    fn booked_payments(&self) -> Option<usize> {
        Some(payments::references(Booking::Decided(Decision::Paid)).len())
    }

    // The recipe begins.
    async fn job(&self, redlock: Redlock, records: MemoryRecords) -> Result<(), BoxError> {
        let min_age = Duration::from_hours(2); // the fake provider's search lags by an hour
        let task = layer(redlock, records).recovery().run(min_age, recover);
        _ = tokio::time::timeout(Duration::from_secs(59), task).await;
        Ok(())
    }
    // The recipe ends.

    fn max_faults(&self) -> Option<usize> {
        Some(self.0)
    }
}

#[derive(Clone, Copy)]
enum Task {
    Printed,
    NeverAborts,
    AbortsEverything,
    AbortsPendingCharges,
    SearchesWith64Digits,
}

impl Task {
    async fn recover(self, recovery: Recovery, id: RecordId) -> Result<(), BoxError> {
        let aborts = match self {
            Self::NeverAborts if fake::find(&id.reference()).await?.is_none() => return Ok(()),
            Self::Printed | Self::NeverAborts => false,
            Self::AbortsEverything => true,
            Self::AbortsPendingCharges => {
                fake::find(&id.reference()).await? == Some(fake::Decision::Pending)
            }
            Self::SearchesWith64Digits => fake::find(&id.to_string()).await?.is_none(),
        };
        if !aborts {
            return recover(recovery, id).await;
        }
        if let Some(request) = recovery.lock(&id).await? {
            request.abort().await?;
        }
        Ok(())
    }
}

/// It has no books, so only a second charge can reveal a wrong task.
struct Variant {
    service: Printed,
    task: Task,
    min_age: Duration,
}

fn try_task(task: Task, min_age: Duration, faults: usize) {
    pending_charges(|| Variant { service: printed(faults), task, min_age });
}

impl Service for Variant {
    fn router(&self, redlock: Redlock, records: MemoryRecords) -> Router {
        self.service.router(redlock, records)
    }

    fn request(&self, _card: &str) -> Request<String> {
        super::request()
    }

    async fn job(&self, redlock: Redlock, records: MemoryRecords) -> Result<(), BoxError> {
        let recover = |recovery, id| self.task.recover(recovery, id);
        let task = layer(redlock, records).recovery().run(self.min_age, recover);
        _ = tokio::time::timeout(Duration::from_secs(59), task).await;
        Ok(())
    }

    fn max_faults(&self) -> Option<usize> {
        self.service.max_faults()
    }
}

#[test]
fn the_printed_task_books_the_charge_of_a_buyer_who_has_left() {
    pending_charges(|| printed(0));
}

#[test]
fn the_printed_task_passes_with_an_age_of_15_minutes() {
    try_task(Task::Printed, HOUR / 4, 0);
}

#[test]
fn a_task_that_never_aborts_passes_with_an_age_of_zero() {
    try_task(Task::NeverAborts, Duration::ZERO, 0);
}

#[test]
#[should_panic(expected = "The buyer was charged")]
fn a_task_that_aborts_at_an_age_of_zero_charges_again() {
    try_task(Task::Printed, Duration::ZERO, 0);
}

#[test]
#[should_panic(expected = "The buyer was charged")]
fn a_task_that_aborts_everything_charges_again() {
    try_task(Task::AbortsEverything, 2 * HOUR, 0);
}

#[test]
#[should_panic(expected = "The buyer was charged")]
fn a_task_that_aborts_pending_charges_charges_again() {
    try_task(Task::AbortsPendingCharges, 2 * HOUR, 0);
}

#[test]
#[should_panic(expected = "The buyer was charged")]
fn a_task_that_searches_with_64_digits_charges_again() {
    try_task(Task::SearchesWith64Digits, 2 * HOUR, 0);
}

mod long_runs {
    use super::*;

    #[test]
    fn the_printed_task_survives_faults() {
        pending_charges(|| printed(1));
    }

    #[test]
    fn correct_tasks_with_short_ages_survive_faults() {
        try_task(Task::Printed, HOUR / 4, 1);
        try_task(Task::NeverAborts, Duration::ZERO, 1);
    }
}
