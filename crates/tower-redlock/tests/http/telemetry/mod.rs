//! The log and the metrics of locks.

mod cancellations;
mod dropped_requests;
mod forged_lines;
mod lock_log;
mod log_floods;
mod metrics;
mod metrics_at_zero;
mod named_locks;
mod outage_log;
mod secrets_in_logs;
