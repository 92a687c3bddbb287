//! The log and the metrics of idempotency.

mod forged_lines;
mod ignored_records;
mod labels;
mod log_floods;
mod lost_events;
#[cfg(feature = "metrics")]
mod metrics;
#[cfg(all(feature = "bb8-redis", feature = "metrics", feature = "sqlite"))]
mod overdue_requests;
mod request_log;
mod unstored_response_log;
mod warnings;
