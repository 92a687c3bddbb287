//! The provider and the table of payments that the recipes leave to their reader. Each test has its
//! own, on its thread.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, serde::Deserialize)]
pub(crate) enum Decision {
    Paid,
    Declined,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Booking {
    Open,
    Failed,
    Decided(Decision),
}

#[derive(Clone, Copy)]
pub(super) struct Payment {
    cents: u64,
    state: Booking,
    openings: i64,
}

pub(super) const PAID: &str = "500";
pub(super) const PENDING: &str = "700";
pub(super) const DECLINED: &str = "5000";

thread_local! {
    /// The reference of each charge, its decision unless it is pending, and its amount.
    pub(super) static CHARGES: RefCell<Vec<(String, Option<Decision>, u64)>> = RefCell::default();
    pub(super) static PAYMENTS: RefCell<BTreeMap<String, Payment>> = RefCell::default();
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

pub(super) fn charges() -> usize {
    CHARGES.with_borrow(Vec::len)
}

pub(super) fn books() -> Vec<Booking> {
    PAYMENTS.with_borrow(|payments| payments.values().map(|payment| payment.state).collect())
}

pub(super) fn amounts() -> Vec<u64> {
    PAYMENTS.with_borrow(|payments| payments.values().map(|payment| payment.cents).collect())
}

pub(super) fn reset() {
    CHARGES.take();
    PAYMENTS.take();
    FAILING.take();
    DELAY.take();
}

/// Compares whole references. It has forgotten all idempotency keys, so each call charges.
pub(super) mod provider {
    use std::time::SystemTime;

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
        _: SystemTime,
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

    pub(crate) async fn find(
        reference: &str,
        cents: u64,
        since: SystemTime,
    ) -> Result<Option<Decision>, StatusCode> {
        let found = find_charge(reference, cents, since).await?;
        found.map(|charge| charge.decision.ok_or(StatusCode::BAD_GATEWAY)).transpose()
    }
}

/// Follows the table in the API docs of `Recovery`.
pub(super) mod payments {
    use std::io;

    use super::{Booking, Decision, PAYMENTS, Payment, delay, step};

    fn change_unless_paid(reference: &str, change: impl FnOnce(&mut Payment)) {
        PAYMENTS.with_borrow_mut(|payments| {
            if let Some(payment) = payments.get_mut(reference)
                && payment.state != Booking::Decided(Decision::Paid)
            {
                change(payment);
            }
        });
    }

    fn open_unless(
        reference: &str,
        cents: u64,
        stays_closed: impl Fn(&Payment) -> bool,
    ) -> io::Result<u64> {
        step("open")?;
        PAYMENTS.with_borrow_mut(|payments| {
            let new = Payment { cents, state: Booking::Open, openings: 0 };
            let payment = payments.entry(reference.into()).or_insert(new);
            let is_closed =
                matches!(payment.state, Booking::Failed | Booking::Decided(Decision::Declined));
            if is_closed && !stays_closed(payment) {
                payment.cents = cents;
                payment.state = Booking::Open;
            }
            if payment.cents == cents {
                payment.openings += 1;
            }
            Ok(payment.cents)
        })
    }

    pub(crate) async fn open(reference: &str, cents: u64) -> io::Result<u64> {
        open_unless(reference, cents, |_| false)
    }

    pub(crate) async fn open_unless_declined(reference: &str, cents: u64) -> io::Result<u64> {
        open_unless(reference, cents, |payment| {
            payment.cents == cents && payment.state == Booking::Decided(Decision::Declined)
        })
    }

    pub(crate) async fn openings(reference: &str) -> io::Result<i64> {
        step("openings")?;
        Ok(PAYMENTS.with_borrow(|payments| payments[reference].openings))
    }

    pub(crate) async fn cents(reference: &str) -> io::Result<Option<u64>> {
        step("cents")?;
        Ok(PAYMENTS.with_borrow(|payments| payments.get(reference).map(|payment| payment.cents)))
    }

    pub(crate) async fn book(reference: &str, decision: &Decision) -> io::Result<()> {
        step("book")?;
        change_unless_paid(reference, |payment| payment.state = Booking::Decided(*decision));
        step("confirmation of the booking")
    }

    pub(crate) async fn fail(reference: &str, openings: i64) -> io::Result<()> {
        delay().await;
        change_unless_paid(reference, |payment| {
            if payment.state == Booking::Open && payment.openings == openings {
                payment.state = Booking::Failed;
            }
        });
        Ok(())
    }

    pub(crate) async fn state(reference: &str) -> io::Result<Option<String>> {
        Ok(PAYMENTS.with_borrow(|payments| Some(format!("{:?}", payments.get(reference)?.state))))
    }
}
