//! The request fingerprint, and the hash function for fingerprints and record ids.

use sha2::{Digest, Sha256};

/// A hash of the content of a request, which detects an idempotency key that is reused for a
/// different request.
///
/// The hash covers the method, the path, the query, selected headers and the body, but not the
/// boundary of a multipart body. `IdempotencyLayer` stores the fingerprint in the record, and
/// compares it with the fingerprint of each retry.
///
/// The hash is salted with the idempotency key, which the layer does not store. So somebody who can
/// read the store can't check guesses of the body against the fingerprint, unless the key is easy
/// to guess or appears in the stored response. In these two cases, use
/// [`fingerprint`](crate::idempotency::IdempotencyLayer::fingerprint) to exclude short secrets,
/// such as a PIN, from the hash.
///
/// The records of [`Once`](crate::Once) have constant fingerprints, and keep the hash of their
/// input in another field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Fingerprint(pub(super) [u8; 32]);

impl Fingerprint {
    /// Creates a fingerprint from stored bytes.
    #[must_use]
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Returns the bytes to store.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

/// Hashes each part with its length, so that moving a byte between parts changes the hash.
pub(crate) fn hash<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> [u8; 32] {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update((part.len() as u64).to_be_bytes());
        hash.update(part);
    }
    hash.finalize().into()
}
