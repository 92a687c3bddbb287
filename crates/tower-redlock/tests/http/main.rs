//! The lock layer, locked arguments, fencing, `serve` and the client, as HTTP shows them.
#![allow(clippy::unwrap_used, clippy::expect_used, missing_docs)]

mod bodies;
mod client;
mod composition;
mod documented_behavior;
mod extractors;
mod fencing;
mod keys;
mod lifecycle;
mod network;
mod rejections;
mod released_imports;
mod shutdown;
#[path = "../support/mod.rs"]
mod support;
mod telemetry;
