//! The ids and fingerprints of the records of `Once`. All of them are stored formats.
//!
//! They are defined here because a recovery task for HTTP requests has to recognize such records,
//! and the CLI has to find them.

use super::fingerprint::{Fingerprint, hash};
use super::id::RecordId;

/// The fingerprint of a run that is in progress, or whose process has crashed. The `latest_at` of its
/// attempt is the start of the run.
pub(crate) const RUNNING: Fingerprint = Fingerprint(*b"redlock once: the run has begun.");

/// The fingerprint of a run that is over. If the run has left an attempt, the `latest_at` of that
/// attempt is the end of the run.
pub(crate) const ENDED: Fingerprint = Fingerprint(*b"redlock once: the run has ended.");

/// Returns the id of the record for a `key` of the `Once` with this `name`. The ids of requests hash
/// another tag, so the two kinds can't collide.
#[must_use]
pub fn id_of_call(name: &str, key: &str) -> RecordId {
    RecordId::from_bytes(hash([b"once", name.as_bytes(), key.as_bytes()]))
}

/// Returns whether the entry with this fingerprint belongs to a call of `Once`, and not to an HTTP
/// request.
#[must_use]
pub fn is_call(fingerprint: Fingerprint) -> bool {
    [RUNNING, ENDED].contains(&fingerprint)
}
