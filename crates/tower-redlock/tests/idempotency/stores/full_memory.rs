//! A `MemoryRecords` at its limits.

use std::sync::Arc;

use axum::Router;
use axum::routing::any;
use redlock_core::Redlock;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::MemoryRecords;

use crate::policy::{Policy, WithPolicy};
use crate::test_store::Expiring;
use crate::{Work, is_replayed, keyed, once, send};

const POLICIES: [Policy; 3] = [Policy::Refuse, Policy::RerunAtOnce, Policy::SafeToRepeat];

/// Sends a request, and returns its status and whether it was replayed.
async fn pay(app: &Router, key: &str) -> (u16, bool) {
    let response = send(app, keyed(key), "").await;
    (response.status().as_u16(), is_replayed(&response))
}

#[tokio::test]
async fn a_full_store_refuses_new_requests_and_replays_all_earlier_ones() {
    for policy in POLICIES {
        let work = Work::ungated();
        let records = Arc::new(MemoryRecords::new().max_records(2));
        let app = work.app(once(&records).with_policy(policy));
        assert_eq!(pay(&app, "a").await, (201, false));
        assert_eq!(pay(&app, "b").await, (201, false));

        assert_eq!(pay(&app, "c").await, (503, false), "{policy:?}");

        assert_eq!(pay(&app, "a").await, (201, true), "{policy:?}");
        assert_eq!(pay(&app, "b").await, (201, true), "{policy:?}");
        assert_eq!(work.times(), 2, "{policy:?}");
    }
}

#[tokio::test]
async fn the_response_that_exceeds_the_limit_in_bytes_is_the_last_that_is_stored() {
    let records = Arc::new(MemoryRecords::new().max_bytes(250_000));
    let handler = any(async || vec![7_u8; 100_000]);
    let app = Router::new().route("/", handler).layer(once(&records));
    for key in ["a", "b", "c"] {
        assert_eq!(pay(&app, key).await, (200, false), "{key}");
    }

    assert_eq!(pay(&app, "d").await, (503, false));

    for key in ["a", "b", "c"] {
        assert_eq!(pay(&app, key).await, (200, true), "{key}");
    }
}

#[tokio::test]
async fn a_running_request_stores_its_response_although_the_store_has_filled_up() {
    for policy in POLICIES {
        let records = Arc::new(MemoryRecords::new().max_records(2));
        let slow = Work::default();
        let slow_app = slow.app(once(&records).with_policy(policy));
        let app = Work::ungated().app(once(&records).with_policy(policy));
        let fill = async {
            slow.gate.entered().await;
            for key in ["a", "b", "c"] {
                pay(&app, key).await;
            }
            slow.gate.open();
        };

        tokio::join!(pay(&slow_app, "slow"), fill);

        assert_eq!(pay(&app, "slow").await, (201, true), "{policy:?}");
        assert_eq!(pay(&app, "a").await, (201, true), "{policy:?}");
    }
}

#[tokio::test]
async fn expired_records_leave_their_room_to_new_requests() {
    for policy in POLICIES {
        let records = Expiring(MemoryRecords::new().max_records(1));
        let layer = IdempotencyLayer::new(Redlock::in_memory(), records).with_policy(policy);
        let app = Work::ungated().app(layer.shared_between_callers());

        for key in ["a", "b", "c"] {
            assert_eq!(pay(&app, key).await, (201, false), "{policy:?}, {key}");
        }
    }
}
