//! Which responses are stored, and what a retry gets.

mod after_work;
mod expiry;
mod failures;
mod framing;
mod grpc_frames;
mod placeholders;
mod refusals;
mod refused_locks;
mod rewritten_errors;
mod stored_bodies;
mod stored_outcomes;
#[cfg(any(feature = "postgres", feature = "sqlite"))]
mod transactions;
mod verdicts;
