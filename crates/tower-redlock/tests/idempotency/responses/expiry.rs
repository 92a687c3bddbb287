//! For how long a response is stored.

use std::time::Duration;

use axum::response::Response;
use redlock_core::Redlock;
use tower_redlock::idempotency::{EXPIRES_IN, IdempotencyLayer};

use crate::support::text;
use crate::test_store::Expiring;
use crate::{Store, Work, is_replayed, keyed, once, send};

fn expires_in(response: &Response) -> u64 {
    response.headers()[EXPIRES_IN].to_str().unwrap().parse().unwrap()
}

#[tokio::test]
async fn stored_responses_have_their_expiry_in_a_header() {
    let work = Work::ungated();
    let app = work.app(once(&Store::default()));
    let day = 24 * 60 * 60;

    for replayed in [false, true] {
        let answer = send(&app, keyed("k"), "").await;
        assert_eq!(is_replayed(&answer), replayed);
        assert!((day - 60..=day).contains(&expires_in(&answer)), "{}", expires_in(&answer));
    }

    let hour = work.app(once(&Store::default()).keep_for(Duration::from_hours(1)));
    assert!((3500..=3600).contains(&expires_in(&send(&hour, keyed("k"), "").await)));
}

#[tokio::test]
async fn a_request_with_an_expired_key_is_handled_again() {
    let work = Work::ungated();
    let layer = IdempotencyLayer::new(Redlock::in_memory(), Expiring(Store::default()));
    let app = work.app(layer.shared_between_callers());
    for number in 1..=3 {
        let answer = send(&app, keyed("k"), "").await;
        assert!(!is_replayed(&answer));
        assert_eq!(text(answer).await, number.to_string());
    }
}
