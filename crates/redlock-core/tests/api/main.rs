//! The public API without real servers, in virtual time.
#![allow(clippy::unwrap_used, clippy::expect_used, missing_docs)]

mod aliases;
mod cancelled_work;
mod end_of_lease;
mod extremes;
mod fencing_tokens;
mod hourly_job;
mod in_memory;
mod jobs;
mod leaders;
mod long_holds;
mod long_lists;
mod overlapping_extensions;
mod provision;
mod renewal;
mod renewal_in_quarantine;
mod slots;
mod split_votes;
mod testing;
mod yielding;

use std::time::Duration;

/// The time after which a test counts as hanging. The test kit has the same, but it would turn on
/// private features of this crate.
const HANG: Duration = Duration::from_mins(5);
