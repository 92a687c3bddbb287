//! The Redis client: URLs, credentials that rotate, TLS, and finding the current primary. The
//! client knows nothing of locks.
//!
//! A [`Client`] opens [`PrimaryConnection`]s. Each of them combines a plain [`connection`], which
//! knows nothing of failovers, with a check that its server is still the [`primary`].
//!
//! A submodule may only import those below it. `tests/tests/project/imports.rs` has their order.

pub(crate) mod connection;
pub(crate) mod error;
mod late;
mod login_renewal;
pub(crate) mod lookup;
pub(crate) mod opening;
pub(crate) mod patience;
#[cfg(feature = "bb8-redis")]
mod pool_database;
#[cfg(feature = "bb8-redis")]
mod pool_stream;
pub(crate) mod primary;
pub(crate) mod probe;
pub(crate) mod resp;
pub(crate) mod server_info;
pub(crate) mod shared;
mod stream;
mod to_primary;

pub(crate) use self::to_primary::{Client, Connecting, PrimaryConnection};
