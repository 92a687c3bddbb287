//! The record ids and the constants that `Once` uses. They are written to the store, so they
//! must not change.
//!
//! They are defined here and not in `once`, because the recovery of interrupted HTTP requests has
//! to recognize and skip the records of `Once`, and the CLI has to find them.

use http::HeaderValue;

use super::fingerprint::{Fingerprint, hash};
use super::id::RecordId;

/// The fingerprint that marks a run of `Once` as begun: the run is in progress, or its process has
/// crashed. In an `Attempt` with this fingerprint, `latest_at` is the time at which the run began.
pub(crate) const RUNNING: Fingerprint = Fingerprint(*b"redlock once: the run has begun.");

/// The fingerprint that marks a run of `Once` as ended. If the run ended without a result, its
/// `Attempt` stays in the store with this fingerprint, and `latest_at` is the time at which the run
/// ended.
pub(crate) const ENDED: Fingerprint = Fingerprint(*b"redlock once: the run has ended.");

/// The `Content-Type` of a record that has the value of a call. It distinguishes that value from an
/// HTTP response that was stored under the same id when the record was reconciled.
pub(crate) const MEDIA_TYPE: HeaderValue =
    HeaderValue::from_static("application/vnd.redlock.once+json");

/// The largest value of a call that is stored, in bytes of JSON.
pub const MAX_VALUE_BYTES: usize = 1024 * 1024;

/// Returns the record id for a call with this `key` on the `Once` with this `name`.
///
/// The hash begins with the tag `once`. The ids of HTTP requests use a different tag, so the two
/// kinds of id can't collide.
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
