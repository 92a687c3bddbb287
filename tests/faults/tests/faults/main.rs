//! The fault injection finds no fault of guarded locks, and finds those of plain ones. `.ci/full`
//! runs these tests.
#![allow(clippy::unwrap_used, clippy::expect_used, missing_docs)]

mod fault_runs;
