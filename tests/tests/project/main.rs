//! The project as a whole: its docs, imports, log targets, released versions and simulation.
#![allow(clippy::unwrap_used, clippy::expect_used, missing_docs)]

mod archives;
mod imports;
mod markdown;
mod packages;
mod public_types;
mod released_versions;
mod simulation;
