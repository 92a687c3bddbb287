//! The handler of "A complete payment service" under the crash test. Only its provider is replaced.

#![allow(dead_code, reason = "the guide's `main` needs Redis, so it is not called")]

// A test of `tower-redlock` keeps this file equal to the guide.
include!("../../../../crates/tower-redlock/tests/idempotency/recipes/charging_once/program.rs");

use tower_redlock::records::MemoryRecords;
use tower_redlock_test::{self as crash_test, Service};

#[test]
fn the_handler_of_the_guide_charges_once_through_crashes_and_retries() {
    crash_test::retries(|| Shop);
}

#[test]
fn the_handler_of_the_guide_waits_for_a_pending_charge() {
    crash_test::pending_charges(|| Shop);
}

/// The guide warns of this, and sends its readers to this example.
#[test]
#[should_panic(expected = "The buyer was charged 2 times")]
fn the_handler_of_the_guide_charges_a_new_key_as_a_new_payment() {
    crash_test::second_clicks(|| Shop);
}

/// The guide builds its router in `main`, so this file has to repeat that part.
#[test]
fn the_router_of_this_test_is_that_of_the_guide() {
    fn router(source: &str) -> Vec<&str> {
        let lines = source.lines().map(str::trim).skip_while(|line| !line.starts_with("let once"));
        lines.take_while(|line| !line.is_empty()).collect()
    }

    let page = include_str!("../../../../docs/once/payment-service.md");

    let printed = router(page);

    assert!(!printed.is_empty());
    assert_eq!(router(include_str!("charging_once.rs")), printed);
}

fn app(redlock: &Redlock, records: MemoryRecords) -> Result<Router, Box<dyn Error>> {
    let layer = IdempotencyLayer::new(redlock.clone(), records);
    let once = layer
        .caller(key::extension(|user: &User| user.0.clone()))
        .wait(Duration::from_secs(15)) // longer than a slow payment and the TTL
        .log_requests(true) // logs paths and callers, so keep secrets out of them
        // Safe only because `pay` looks for the earlier charge. The delay lasts
        // until that charge appears in the provider's search.
        .rerun_after(Duration::from_mins(70))
        .keep_for(Duration::MAX) // never forget a payment
        .finish_within(Duration::from_secs(60))?; // cancel a handler that hangs
    let app = Router::new()
        .route("/payments", post(pay).route_layer(once))
        .route_layer(from_fn(authenticate)); // the last layer runs first

    Ok(app)
}

// Only `main` calls the next three functions.
fn address() -> &'static str {
    "127.0.0.1:0"
}

fn delay() -> Duration {
    Duration::MAX
}

fn time_limit() -> Duration {
    Duration::MAX
}

struct Shop;

impl Service for Shop {
    fn router(&self, redlock: Redlock, records: MemoryRecords) -> Router {
        app(&redlock, records).unwrap()
    }

    fn request(&self, _card: &str) -> Request<String> {
        Request::post("/payments").header(AUTHORIZATION, "Bearer demo").body("500".into()).unwrap()
    }
}

mod provider {
    use axum::http::StatusCode;
    use tower_redlock_test as crash_test;

    use super::Decision;

    pub(super) async fn charge(reference: &str, _cents: u64) -> Result<Decision, StatusCode> {
        let answer = crash_test::charge(reference, reference, crash_test::card()).await;
        convert(answer.map_err(|_| StatusCode::BAD_GATEWAY)?)
    }

    pub(super) async fn find(reference: &str, _cents: u64) -> Result<Option<Decision>, StatusCode> {
        let answer = crash_test::find(reference).await;
        answer.map_err(|_| StatusCode::BAD_GATEWAY)?.map(convert).transpose()
    }

    fn convert(decision: crash_test::Decision) -> Result<Decision, StatusCode> {
        match decision {
            crash_test::Decision::Paid => Ok(Decision::Paid),
            crash_test::Decision::Declined => Ok(Decision::Declined),
            _ => Err(StatusCode::BAD_GATEWAY),
        }
    }
}
