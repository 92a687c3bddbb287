//! Web services that charge accounts under a lock and take payments, and the clients that check the
//! charges.

mod callers;
mod ledger;
mod payments;
mod request;
pub(crate) mod service;
mod stops;

pub(crate) use callers::Callers;
pub use callers::Charges;
pub(crate) use ledger::Ledger;
pub(crate) use payments::{Payers, Provider};
