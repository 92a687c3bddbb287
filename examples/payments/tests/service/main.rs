//! The payment service, as its clients and operators see it.
#![allow(clippy::unwrap_used, clippy::expect_used, missing_docs)]

mod dashboard;
mod databases;
mod decisions;
mod demo;
mod events;
mod lookups;
mod page;
mod payments;
mod processes;
mod requests;
mod reused_ids;
mod settings;
mod support;
