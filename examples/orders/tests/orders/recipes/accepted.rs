//! The handler that answers each payment with a 202.

use std::time::Duration;

use axum::http::{Request, StatusCode, header::LOCATION};
use axum::response::{IntoResponse, Response};
use axum::{BoxError, Router, routing::post};
use redlock_core::Redlock;
use tower_redlock::idempotency::{PendingRecord, Recovery};
use tower_redlock::records::MemoryRecords;
use tower_redlock_test::{Service, pending_charges, retries};

use super::payments::{self, Booking};
use super::{Decision, layer, provider};

include!("../../../../../crates/tower-redlock/tests/idempotency/recipes/accepted/handler.rs");

struct Shop {
    books: fn() -> Option<usize>,
    faults: usize,
}

fn shop(books: fn() -> Option<usize>, faults: usize) -> impl Fn() -> Shop {
    move || {
        payments::reset();
        Shop { books, faults }
    }
}

fn paid() -> Option<usize> {
    Some(payments::references(Booking::Decided(Decision::Paid)).len())
}

impl Service for Shop {
    fn router(&self, redlock: Redlock, records: MemoryRecords) -> Router {
        Router::new().route("/", post(pay).route_layer(layer(redlock, records)))
    }

    fn request(&self, _card: &str) -> Request<String> {
        super::request()
    }

    fn booked_payments(&self) -> Option<usize> {
        (self.books)()
    }

    /// Stands in for the webhook.
    async fn job(&self, _: Redlock, _: MemoryRecords) -> Result<(), BoxError> {
        for reference in payments::references(Booking::Open) {
            if let Ok(Some(decision)) = provider::find(&reference, 500).await {
                payments::book(&reference, &decision).await?;
            }
        }
        Ok(())
    }

    fn max_faults(&self) -> Option<usize> {
        Some(self.faults)
    }
}

#[test]
fn a_202_passes_if_the_books_show_the_outcome() {
    retries(shop(paid, 0));
    pending_charges(shop(paid, 0));
}

#[test]
#[should_panic(expected = "implement `Service::booked_payments`")]
fn a_202_for_a_decline_does_not_pass_without_books() {
    retries(shop(|| None, 0));
}

#[test]
#[should_panic(expected = "The number of charges is 0, but the service has booked 1")]
fn a_202_does_not_pass_if_a_decline_is_booked_as_paid() {
    retries(shop(|| Some(1), 0));
}

/// The shop with a recovery task that aborts each interrupted request.
struct AbortsEverything(Shop);

impl Service for AbortsEverything {
    fn router(&self, redlock: Redlock, records: MemoryRecords) -> Router {
        self.0.router(redlock, records)
    }

    fn request(&self, card: &str) -> Request<String> {
        self.0.request(card)
    }

    fn booked_payments(&self) -> Option<usize> {
        self.0.booked_payments()
    }

    async fn job(&self, redlock: Redlock, records: MemoryRecords) -> Result<(), BoxError> {
        let abort = |recovery: Recovery, id| async move {
            if let Some(request) = recovery.lock(&id).await? {
                request.abort().await?;
            }
            Ok::<_, BoxError>(())
        };
        let recovery = layer(redlock.clone(), records.clone()).recovery();
        let task = recovery.run(Duration::from_hours(2), abort);
        _ = tokio::time::timeout(Duration::from_secs(59), task).await;
        self.0.job(redlock, records).await
    }

    fn max_faults(&self) -> Option<usize> {
        self.0.max_faults()
    }
}

#[test]
#[should_panic(expected = "The buyer was charged 2 times")]
fn a_task_that_aborts_a_request_before_its_retry_charges_again() {
    pending_charges(|| AbortsEverything(shop(paid, 1)()));
}

mod long_runs {
    use super::*;

    #[test]
    fn the_recipe_with_a_202_survives_faults() {
        retries(shop(paid, 1));
        pending_charges(shop(paid, 1));
    }
}
