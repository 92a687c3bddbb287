#![doc = include_str!("../README.md")]
#![allow(clippy::test_attr_in_doctest, reason = "`test_harness` runs the test of the README")]

mod faults;
mod keys;
mod progress;
mod provider;
mod real_time;
mod run;
mod scenarios;
mod search;
mod service;
mod shop;
mod verdict;

pub use faults::{NoAnswer, call, call_async};
pub use provider::{Decision, card, charge, find};
pub use real_time::block_on;
pub use scenarios::{abandoned_payments, pending_charges, retries, second_clicks};
pub use service::Service;
