//! The crash test passes right services, catches wrong ones, and names the harm.
#![allow(clippy::unwrap_used, reason = "the helpers of tests fail by a panic too")]

mod max_faults;
mod real_calls;
mod wrong_handlers;
mod wrong_shops;
