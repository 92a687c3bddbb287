//! The project as a whole: its docs, its imports, its released versions and its simulation.
#![allow(clippy::unwrap_used, clippy::expect_used, missing_docs)]

mod archives;
mod imports;
mod markdown;
mod packages;
mod public_types;
mod released_versions;
mod simulation;
