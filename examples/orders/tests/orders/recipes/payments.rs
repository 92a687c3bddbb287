//! A fake of the table that the API docs of `Recovery` describe. It keeps no amounts, because the
//! buyer of the crash test always sends the same one.

use std::cell::RefCell;
use std::collections::BTreeMap;

use tower_redlock_test::{NoAnswer, call};

use super::Decision;

#[derive(Clone, Copy, PartialEq)]
pub enum State {
    Open,
    Paid,
    Declined,
    Failed,
}

#[derive(Clone, Copy)]
struct Payment {
    state: State,
    openings: i64,
}

impl Payment {
    fn set_unless(&mut self, new: State, kept: &[State]) {
        if !kept.contains(&self.state) {
            self.state = new;
        }
    }

    fn open_unless(&mut self, kept: &[State]) {
        self.set_unless(State::Open, kept);
        self.openings += 1;
    }
}

thread_local!(static TABLE: RefCell<BTreeMap<String, Payment>> = RefCell::default());

pub fn reset() {
    TABLE.take();
}

pub fn references(state: State) -> Vec<String> {
    let rows = TABLE.with_borrow(Clone::clone).into_iter();
    rows.filter(|row| row.1.state == state).map(|row| row.0).collect()
}

pub async fn cents(reference: &str) -> Result<Option<u64>, NoAnswer> {
    let reference = reference.to_owned();
    call("cents", move || TABLE.with_borrow(|table| table.get(&reference).map(|_| 500))).await
}

pub async fn openings(reference: &str) -> Result<i64, NoAnswer> {
    let reference = reference.to_owned();
    call("openings", move || TABLE.with_borrow(|table| table[&reference].openings)).await
}

pub async fn open(reference: &str, cents: u64) -> Result<u64, NoAnswer> {
    change("open", reference, |payment| payment.open_unless(&[State::Paid])).await?;
    Ok(cents)
}

pub async fn open_unless_declined(reference: &str, cents: u64) -> Result<u64, NoAnswer> {
    let open = |payment: &mut Payment| payment.open_unless(&[State::Paid, State::Declined]);
    change("open_unless_declined", reference, open).await?;
    Ok(cents)
}

pub async fn book(reference: &str, decision: &Decision) -> Result<(), NoAnswer> {
    let state = match decision {
        Decision::Paid => State::Paid,
        Decision::Declined => State::Declined,
    };
    change("book", reference, move |payment| payment.set_unless(state, &[State::Paid])).await
}

pub async fn fail(reference: &str, openings: i64) -> Result<(), NoAnswer> {
    let fail = move |payment: &mut Payment| {
        if payment.state == State::Open && payment.openings == openings {
            payment.state = State::Failed;
        }
    };
    change("fail", reference, fail).await
}

async fn change(
    name: &'static str,
    reference: &str,
    statement: impl FnOnce(&mut Payment) + Send + 'static,
) -> Result<(), NoAnswer> {
    let reference = reference.to_owned();
    let new = Payment { state: State::Open, openings: 0 };
    let update = move |table: &mut BTreeMap<_, _>| statement(table.entry(reference).or_insert(new));
    call(name, move || TABLE.with_borrow_mut(update)).await
}
