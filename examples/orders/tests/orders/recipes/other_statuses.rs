//! A service that answers a declined card with a 422.

use axum::http::{Request, StatusCode};
use axum::{Router, middleware::map_response, response::Response, routing::post};
use redlock_core::Redlock;
use tower_redlock::idempotency::PendingRecord;
use tower_redlock::records::MemoryRecords;
use tower_redlock_test::{Service, retries};

use super::{Decision, layer, provider};

async fn pay(record: PendingRecord) -> Result<StatusCode, StatusCode> {
    Ok(match provider::start_charge(&record.id().to_string(), 500).await?.decided()? {
        Decision::Paid => StatusCode::CREATED,
        Decision::Declined => StatusCode::UNPROCESSABLE_ENTITY,
    })
}

fn translate(router: Router) -> Router {
    // The recipe begins.
    router.layer(map_response(async |mut response: Response| {
        if response.status() == StatusCode::UNPROCESSABLE_ENTITY {
            *response.status_mut() = StatusCode::PAYMENT_REQUIRED;
        }
        response
    }))
    // The recipe ends.
}

struct Shop(fn(Router) -> Router);

impl Service for Shop {
    fn router(&self, redlock: Redlock, records: MemoryRecords) -> Router {
        self.0(Router::new().route("/", post(pay).route_layer(layer(redlock, records))))
    }

    fn request(&self, _card: &str) -> Request<String> {
        super::request()
    }

    fn max_faults(&self) -> Option<usize> {
        Some(0)
    }
}

#[test]
fn a_422_for_a_decline_passes_if_it_is_translated() {
    retries(|| Shop(translate));
}

#[test]
#[should_panic(expected = "The final answer for bad-card is 422")]
fn a_422_for_a_decline_does_not_pass_as_it_is() {
    retries(|| Shop(|router| router));
}
