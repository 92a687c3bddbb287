//! The project as a whole: its docs, its public API, its released versions, its models and its
//! simulation.
#![allow(clippy::unwrap_used, clippy::expect_used, missing_docs)]

mod archives;
mod imports;
mod markdown;
mod model;
mod packages;
mod public_api;
mod released_versions;
mod simulation;
