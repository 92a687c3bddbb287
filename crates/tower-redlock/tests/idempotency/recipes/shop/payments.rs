//! A fake of the table that the API docs of `Recovery` describe. The crash tests of
//! `examples/orders` use this file too, so the parent module adds the faults, in `run_statement`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;

use super::{Decision, run_statement};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Booking {
    Open,
    Failed,
    Decided(Decision),
}

#[derive(Clone, Copy)]
struct Payment {
    cents: u64,
    state: Booking,
    openings: i64,
}

type Table = BTreeMap<String, Payment>;

thread_local!(static TABLE: RefCell<Table> = RefCell::default());

pub(crate) fn reset() {
    TABLE.take();
}

pub(crate) fn books() -> Vec<Booking> {
    TABLE.with_borrow(|table| table.values().map(|payment| payment.state).collect())
}

pub(crate) fn amounts() -> Vec<u64> {
    TABLE.with_borrow(|table| table.values().map(|payment| payment.cents).collect())
}

pub(crate) fn references(state: Booking) -> Vec<String> {
    let rows = TABLE.with_borrow(Clone::clone).into_iter();
    rows.filter(|(_, payment)| payment.state == state).map(|(reference, _)| reference).collect()
}

pub(crate) async fn open(reference: &str, cents: u64) -> io::Result<u64> {
    open_unless(reference, cents, |_| false).await
}

pub(crate) async fn open_unless_declined(reference: &str, cents: u64) -> io::Result<u64> {
    let is_declined = move |payment: &Payment| {
        payment.cents == cents && payment.state == Booking::Decided(Decision::Declined)
    };
    open_unless(reference, cents, is_declined).await
}

async fn open_unless(
    reference: &str,
    cents: u64,
    stays_closed: impl Fn(&Payment) -> bool + Send + 'static,
) -> io::Result<u64> {
    let open = move |table: &mut Table, reference: String| {
        let new = Payment { cents, state: Booking::Open, openings: 0 };
        let payment = table.entry(reference).or_insert(new);
        let is_closed =
            matches!(payment.state, Booking::Failed | Booking::Decided(Decision::Declined));
        if is_closed && !stays_closed(payment) {
            payment.cents = cents;
            payment.state = Booking::Open;
        }
        if payment.cents == cents {
            payment.openings += 1;
        }
        payment.cents
    };
    run("open", reference, open).await
}

pub(crate) async fn openings(reference: &str) -> io::Result<i64> {
    run("openings", reference, |table, reference| table[&reference].openings).await
}

pub(crate) async fn cents(reference: &str) -> io::Result<Option<u64>> {
    run("cents", reference, |table, reference| Some(table.get(&reference)?.cents)).await
}

pub(crate) async fn state(reference: &str) -> io::Result<Option<String>> {
    let state = run("state", reference, |table, reference| Some(table.get(&reference)?.state));
    Ok(state.await?.map(|state| format!("{state:?}")))
}

pub(crate) async fn book(reference: &str, decision: &Decision) -> io::Result<()> {
    let decided = Booking::Decided(*decision);
    let book = move |table: &mut Table, reference: String| {
        if let Some(payment) = table.get_mut(&reference)
            && payment.state != Booking::Decided(Decision::Paid)
        {
            payment.state = decided;
        }
    };
    run("book", reference, book).await
}

pub(crate) async fn fail(reference: &str, openings: i64) -> io::Result<()> {
    let fail = move |table: &mut Table, reference: String| {
        if let Some(payment) = table.get_mut(&reference)
            && payment.state == Booking::Open
            && payment.openings == openings
        {
            payment.state = Booking::Failed;
        }
    };
    run("fail", reference, fail).await
}

/// The statement owns its values, because the crash test may deliver it after its request has ended.
async fn run<T: 'static>(
    name: &'static str,
    reference: &str,
    statement: impl FnOnce(&mut Table, String) -> T + Send + 'static,
) -> io::Result<T> {
    let reference = reference.to_owned();
    run_statement(name, move || TABLE.with_borrow_mut(|table| statement(table, reference))).await
}
