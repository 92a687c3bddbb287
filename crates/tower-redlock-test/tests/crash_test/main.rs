//! The crash test passes right services, catches wrong ones, and names the harm.
#![allow(clippy::unwrap_used, reason = "the helpers of tests fail by a panic too")]

mod accepted_payments;
mod max_faults;
#[path = "../../src/progress.rs"]
mod progress;
mod real_calls;
mod reports;
mod rerun_delays;
mod unusual_services;
mod wrong_handlers;
mod wrong_shops;
