//! The guide's payment handler, with a provider whose search has a rate limit.

#![allow(dead_code, reason = "the guide's `main` needs Redis, so it is not called")]

use crate::{Store, is_replayed, keyed, once, send};

include!("program.rs");

fn address() -> &'static str {
    "127.0.0.1:0"
}

/// Charges the card without answering, and refuses the first search.
mod provider {
    use std::cell::Cell;
    use std::future::{Ready, ready};
    use std::time::SystemTime;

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

    pub(super) fn find(
        _: &str,
        _: u64,
        _: SystemTime,
    ) -> Ready<Result<Option<Decision>, StatusCode>> {
        if IS_LIMITED.replace(false) {
            return ready(Err(StatusCode::TOO_MANY_REQUESTS));
        }
        ready(Ok(Some(Decision::Paid)))
    }
}

#[tokio::test]
async fn the_429_of_a_search_is_not_stored_for_a_charged_payment() {
    let layer = once(&Store::default()).rerun_after(Duration::ZERO);
    let app = Router::new().route("/", post(pay)).layer(layer);

    for status in [504, 429, 201] {
        let response = send(&app, keyed("k"), "500").await;

        assert_eq!(response.status(), status);
        assert!(!is_replayed(&response));
    }
    assert_eq!(provider::CHARGES.get(), 1);
}
