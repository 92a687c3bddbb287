//! The guide's payment handler, with a provider whose search has a rate limit.

#![allow(dead_code, reason = "the guide's `main` needs Redis, so it is not called")]

use crate::{is_replayed, keyed, send};

include!("program.rs");

fn address() -> &'static str {
    "127.0.0.1:0"
}

fn delay() -> Duration {
    Duration::from_mins(70)
}

fn time_limit() -> Duration {
    Duration::from_secs(60)
}

/// Charges the card without answering, and refuses the first search.
mod provider {
    use std::cell::Cell;
    use std::future::{Ready, ready};

    use http::StatusCode;

    use super::Decision;

    thread_local! {
        pub(super) static CHARGES: Cell<usize> = const { Cell::new(0) };
        static IS_LIMITED: Cell<bool> = const { Cell::new(true) };
    }

    pub(super) fn charge(_: &str, _: u64) -> Ready<Result<Decision, StatusCode>> {
        CHARGES.set(CHARGES.get() + 1);
        ready(Err(StatusCode::GATEWAY_TIMEOUT))
    }

    pub(super) fn find(_: &str, _: u64) -> Ready<Result<Option<Decision>, StatusCode>> {
        if IS_LIMITED.replace(false) {
            return ready(Err(StatusCode::TOO_MANY_REQUESTS));
        }
        ready(Ok(Some(Decision::Paid)))
    }
}

#[tokio::test(start_paused = true)]
async fn the_429_of_a_search_is_not_stored_for_a_charged_payment_and_the_delay_starts_again() {
    let records = tower_redlock::records::MemoryRecords::new();
    let layer = IdempotencyLayer::new(Redlock::in_memory(), records).shared_between_callers();
    let app = Router::new().route("/", post(pay)).layer(layer.rerun_after(delay()));

    for status in [504, 409, 429, 409, 201] {
        let response = send(&app, keyed("k"), "500").await;

        assert_eq!(response.status(), status);
        assert!(!is_replayed(&response));
        tokio::time::sleep(Duration::from_mins(71)).await;
    }
    assert_eq!(provider::CHARGES.get(), 1);
}
