//! What a scenario tells its user: empty passes, warnings, hints and progress.

use std::env;
use std::future::pending;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Command;
use std::time::{Duration, Instant};

use axum::http::{Request, StatusCode};
use axum::{Router, routing::post};
use redlock_core::Redlock;
use tower_redlock::records::MemoryRecords;
use tower_redlock_test::{
    Service, abandoned_payments, call, charge, pending_charges, retries, second_clicks,
};

use crate::progress::Progress;
use crate::unusual_services::{App, layer};
use crate::wrong_handlers::{right, route};

/// Returns the message with which a scenario fails.
pub(crate) fn failure(scenario: impl FnOnce()) -> String {
    *catch_unwind(AssertUnwindSafe(scenario)).unwrap_err().downcast().unwrap()
}

/// Answers each request with this status.
struct NeverCharges(StatusCode);

impl Service for NeverCharges {
    fn router(&self, _: Redlock, _: MemoryRecords) -> Router {
        let status = self.0;
        Router::new().route("/", post(move || call("open", move || status)))
    }

    fn request(&self, _: &str) -> Request<String> {
        Request::post("/").body(String::new()).unwrap()
    }

    fn booked_payments(&self) -> Option<usize> {
        Some(0)
    }

    fn max_faults(&self) -> Option<usize> {
        Some(0)
    }
}

#[test]
fn a_service_that_always_fails_does_not_pass_abandoned_payments() {
    let message = failure(|| abandoned_payments(|| NeverCharges(StatusCode::BAD_GATEWAY)));
    assert!(message.starts_with("No run has charged a card"), "{message}");
    assert!(message.contains("The buyer gets 502"), "{message}");
}

#[test]
fn a_service_that_accepts_each_payment_and_charges_none_passes_no_scenario() {
    let service = || NeverCharges(StatusCode::ACCEPTED);
    for scenario in [retries, second_clicks, abandoned_payments, pending_charges] {
        let message = failure(|| scenario(service));
        assert!(message.starts_with("No run has charged a card"), "{message}");
    }
}

#[test]
fn a_handler_with_a_fixed_card_passes() {
    let pay = async || charge("key", "reference", "good-card").await.map(drop);
    retries(|| App(0, |redlock, records| post(pay).route_layer(layer(redlock, records))));
}

#[test]
fn a_handler_with_the_buyers_card_passes() {
    retries(|| App(0, |redlock, records| post(right).route_layer(layer(redlock, records))));
}

/// Runs a test as a plain `cargo test` does, and returns its standard error.
fn stderr_of(test: &str) -> String {
    let mut command = Command::new(env::current_exe().unwrap());
    let output =
        command.args([test, "--exact"]).env_remove("RUST_TEST_NOCAPTURE").output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains(" 1 passed"), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn cargo_test_shows_a_warning_only_if_no_card_was_declined() {
    let shown = stderr_of("reports::a_handler_with_a_fixed_card_passes");
    assert!(shown.contains("warning: no run had a declined card"), "{shown}");
    assert!(shown.contains("reports.rs:"), "{shown}");
    let shown = stderr_of("reports::a_handler_with_the_buyers_card_passes");
    assert!(!shown.contains("warning"), "{shown}");
}

#[test]
fn progress_is_reported_every_ten_seconds() {
    let start = Instant::now();
    let mut progress = Progress { silent_since: start };
    let lines: Vec<_> =
        (1..30).filter_map(|runs| progress.line(runs, start + Duration::from_secs(runs))).collect();
    assert_eq!(lines, ["10 runs have passed so far", "20 runs have passed so far"]);
}

/// Real SQL would race with the virtual time, so these handlers imitate its symptoms.
#[test]
fn each_symptom_of_sql_outside_of_a_call_names_that_cause() {
    let hint = "check that all of it is in `call_async`";
    let hang = async || {
        _ = call("open", || ()).await;
        pending::<()>().await;
    };

    for message in [
        failure(|| retries(|| App(0, |_, _| post(hang)))),
        failure(|| retries(route(async || StatusCode::BAD_GATEWAY))),
        failure(|| retries(|| NeverCharges(StatusCode::BAD_GATEWAY))),
        failure(|| abandoned_payments(|| NeverCharges(StatusCode::BAD_GATEWAY))),
    ] {
        assert!(message.contains(hint), "{message}");
    }

    let second_charge = failure(|| second_clicks(route(right)));
    assert!(!second_charge.contains(hint), "{second_charge}");
}
