//! The provider and the table of payments that the recipes leave to their reader. Each test has its
//! own, on its thread.

#[expect(dead_code, reason = "only the crash tests list references")]
pub(super) mod payments;

use std::cell::{Cell, RefCell};
use std::io;
use std::time::Duration;

pub(super) use self::payments::{Booking, amounts, books};

#[derive(Clone, Copy, Debug, PartialEq, serde::Deserialize)]
pub(crate) enum Decision {
    Paid,
    Declined,
}

pub(super) const PAID: &str = "500";
pub(super) const PENDING: &str = "700";
pub(super) const DECLINED: &str = "5000";

thread_local! {
    /// The reference of each charge, its decision unless it is pending, and its amount.
    pub(super) static CHARGES: RefCell<Vec<(String, Option<Decision>, u64)>> = RefCell::default();
    /// The name of the step that fails.
    pub(super) static FAILING: Cell<&'static str> = const { Cell::new("") };
    /// The time that a search takes, and that `fail` takes before it changes the payment.
    pub(super) static DELAY: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

async fn delay() {
    if !DELAY.get().is_zero() {
        tokio::time::sleep(DELAY.get()).await;
    }
}

fn step(name: &str) -> io::Result<()> {
    if FAILING.get() == name { Err(io::Error::other(name)) } else { Ok(()) }
}

/// Runs a statement of [`payments`], with the faults that the test has set.
async fn run_statement<T>(name: &str, statement: impl FnOnce() -> T) -> io::Result<T> {
    if name == "fail" {
        delay().await;
    }
    step(name)?;
    let result = statement();
    if name == "book" {
        step("confirmation of the booking")?;
    }
    Ok(result)
}

pub(super) fn charges() -> usize {
    CHARGES.with_borrow(Vec::len)
}

pub(super) fn reset() {
    CHARGES.take();
    payments::reset();
    FAILING.take();
    DELAY.take();
}

/// Compares whole references. It has forgotten all idempotency keys, so each call charges.
pub(super) mod provider {
    use http::StatusCode;

    use super::{CHARGES, DECLINED, Decision, PENDING, delay, step};

    pub(crate) struct Charge {
        pub(crate) decision: Option<Decision>,
    }

    pub(crate) async fn start_charge(reference: &str, cents: u64) -> Result<Charge, StatusCode> {
        step("call").map_err(|_| StatusCode::BAD_GATEWAY)?;
        let decision = match cents.to_string().as_str() {
            PENDING => None,
            DECLINED => Some(Decision::Declined),
            _ => Some(Decision::Paid),
        };
        CHARGES.with_borrow_mut(|charges| charges.push((reference.into(), decision, cents)));
        step("answer").map_err(|_| StatusCode::BAD_GATEWAY)?;
        Ok(Charge { decision })
    }

    pub(crate) async fn find_charge(
        reference: &str,
        cents: u64,
    ) -> Result<Option<Charge>, StatusCode> {
        delay().await;
        step("search").map_err(|_| StatusCode::BAD_GATEWAY)?;
        CHARGES.with_borrow(|charges| {
            let found = charges.iter().find(|charge| charge.0 == reference);
            if found.is_some_and(|charge| charge.2 != cents) {
                return Err(StatusCode::BAD_GATEWAY);
            }
            Ok(found.map(|charge| Charge { decision: charge.1 }))
        })
    }

    pub(crate) async fn charge(reference: &str, cents: u64) -> Result<Decision, StatusCode> {
        start_charge(reference, cents).await?.decision.ok_or(StatusCode::BAD_GATEWAY)
    }

    pub(crate) async fn find(reference: &str, cents: u64) -> Result<Option<Decision>, StatusCode> {
        let found = find_charge(reference, cents).await?;
        found.map(|charge| charge.decision.ok_or(StatusCode::BAD_GATEWAY)).transpose()
    }
}
