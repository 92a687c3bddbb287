//! The manual's recipes under the crash test, and the fakes that they share.

mod accepted;
mod other_statuses;
#[expect(dead_code, reason = "the other tests of the recipes read more of the table")]
#[path = "../../../../../crates/tower-redlock/tests/idempotency/recipes/shop/payments.rs"]
mod payments;
mod recovery;

use std::io;
use std::time::Duration;

use axum::http::{Request, StatusCode, request::Parts};
use redlock_core::Redlock;
use redlock_tests::assert_printed;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::MemoryRecords;

#[test]
fn the_manual_prints_these_recipes() {
    let manual = include_str!("../../../../../crates/tower-redlock-test/README.md");
    assert_printed(manual, include_str!("other_statuses.rs"));
    assert_printed(manual, include_str!("recovery.rs"));
}

fn layer(redlock: Redlock, records: MemoryRecords) -> IdempotencyLayer {
    IdempotencyLayer::new(redlock, records)
        .caller(|_: &Parts| "alice")
        .rerun_after(Duration::ZERO) // the fake provider has idempotency keys
        .keep_for(Duration::MAX)
}

fn request() -> Request<String> {
    Request::post("/").body("500".into()).unwrap()
}

/// Runs a statement of [`payments`], with the faults of the crash test.
async fn run_statement<T>(
    name: &'static str,
    statement: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    tower_redlock_test::call(name, statement).await.map_err(io::Error::other)
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Decision {
    Paid,
    Declined,
}

mod provider {
    use tower_redlock_test as fake;

    use super::{Decision, StatusCode};

    pub struct Charge {
        pub decision: Option<Decision>,
    }

    impl Charge {
        fn new(decision: fake::Decision) -> Self {
            let decision = match decision {
                fake::Decision::Paid => Some(Decision::Paid),
                fake::Decision::Declined => Some(Decision::Declined),
                _ => None,
            };
            Self { decision }
        }

        pub fn decided(self) -> Result<Decision, StatusCode> {
            self.decision.ok_or(StatusCode::BAD_GATEWAY)
        }
    }

    pub async fn start_charge(reference: &str, _cents: u64) -> Result<Charge, StatusCode> {
        let answer = fake::charge(reference, reference, fake::card()).await;
        answer.map(Charge::new).map_err(|_| StatusCode::BAD_GATEWAY)
    }

    pub async fn find_charge(reference: &str, _cents: u64) -> Result<Option<Charge>, StatusCode> {
        Ok(fake::find(reference).await.map_err(|_| StatusCode::BAD_GATEWAY)?.map(Charge::new))
    }

    pub async fn find(reference: &str, cents: u64) -> Result<Option<Decision>, StatusCode> {
        find_charge(reference, cents).await?.map(Charge::decided).transpose()
    }
}
