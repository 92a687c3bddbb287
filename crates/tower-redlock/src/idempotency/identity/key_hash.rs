//! The hash that is logged in place of an idempotency key.

use std::fmt;

use sha2::{Digest, Sha256};

/// The first 16 hexadecimal digits of the SHA-256 of an idempotency key. It has no salt, so that an
/// operator can compute it with `sha256sum`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KeyHash([u8; 8]);

impl KeyHash {
    pub(crate) fn of(key: &str) -> Self {
        let [a, b, c, d, e, f, g, h, ..]: [u8; 32] = Sha256::digest(key).into();
        Self([a, b, c, d, e, f, g, h])
    }
}

impl fmt::Display for KeyHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", u64::from_be_bytes(self.0))
    }
}
