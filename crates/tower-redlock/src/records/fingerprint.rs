//! The fingerprint of a record, and the hash from which fingerprints and ids are made.

use sha2::{Digest, Sha256};

/// A hash of the method, the path, the query, selected headers and the body of a request. The
/// boundary of a multipart body is excluded. The layer compares fingerprints to detect a key that
/// is reused for a different request.
///
/// The hash is salted with the idempotency key, which the layer does not store. So a reader of the
/// store can test guesses of a body only if the key can be guessed, or if the response repeats it.
/// In these cases, leave a short secret such as a PIN out with
/// [`fingerprint`](crate::idempotency::IdempotencyLayer::fingerprint).
///
/// The records of [`Once`](crate::Once) have constant fingerprints, because `Once` compares no payloads.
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
