//! Futures on the second runtime. The example `orders` runs real SQL on it.

use std::future::pending;
use std::time::Duration;

use axum::{Router, http::Request};
use redlock_core::Redlock;
use tokio::time::{Instant, sleep};
use tower_redlock::idempotency::PendingRecord;
use tower_redlock::records::MemoryRecords;
use tower_redlock_test::{Service, block_on, call, call_async, find, pending_charges, retries};

use crate::wrong_handlers::{Route, right, route};

/// Gives a future no time, and has books that never answer.
struct Impatient(Route);

impl Service for Impatient {
    fn router(&self, redlock: Redlock, records: MemoryRecords) -> Router {
        self.0.router(redlock, records)
    }

    fn request(&self, card: &str) -> Request<String> {
        self.0.request(card)
    }

    fn booked_payments(&self) -> Option<usize> {
        block_on(pending())
    }

    fn call_timeout(&self) -> Duration {
        Duration::ZERO
    }
}

#[test]
fn virtual_time_stands_still_during_a_real_call() {
    pending_charges(route(async |record: PendingRecord| {
        let start = Instant::now();
        _ = call_async("wait", async { sleep(Duration::from_micros(1)).await }).await;
        assert_eq!(start.elapsed(), Duration::from_millis(10));
        right(record).await
    }));
}

#[test]
#[should_panic(expected = "The call `lock_order` has not ended after 0ns of real time")]
fn a_real_call_that_hangs_fails_with_its_name() {
    let route = route(async || call_async("lock_order", pending::<()>()).await);
    retries(|| Impatient(route()));
}

#[test]
#[should_panic(expected = "real_calls.rs:")]
fn books_that_hang_fail_with_their_place() {
    retries(|| Impatient(route(right)()));
}

#[test]
#[should_panic(expected = "The call `outer` has panicked: No crash test runs on this thread")]
fn a_fake_inside_of_a_real_call_says_what_to_do() {
    retries(route(async || call_async("outer", find("7")).await.map(drop)));
}

#[test]
#[should_panic(expected = "The result is Err(\"no such column\")")]
fn the_story_shows_the_result_of_a_real_call() {
    retries(route(async || call_async("select", async { Err::<(), _>("no such column") }).await));
}

#[tokio::test]
async fn other_tests_can_use_the_code_that_makes_calls() {
    assert_eq!(call("select", || 7).await.unwrap(), 7);
    assert_eq!(call_async("select", async { 7 }).await.unwrap(), 7);
}

#[test]
fn a_call_in_the_setup_gets_no_faults() {
    pending_charges(|| {
        assert_eq!(block_on(call_async("insert", async { 7 })).unwrap(), 7);
        route(right)()
    });
}
