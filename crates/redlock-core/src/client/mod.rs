//! The Redis client. It knows nothing of locks.

pub(crate) mod shared;
