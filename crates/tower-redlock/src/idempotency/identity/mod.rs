//! Identifies a request by its caller, its idempotency key and its payload.
//!
//! Two hashes are computed from a request. The *record id* covers the service name, the caller, the
//! method, the path and the idempotency key, and selects the entry in the store. The *request
//! fingerprint* covers the payload, and shows whether a request with the same id is a retry, or
//! reuses the key for something else.

pub(super) mod caller;
mod fingerprint;
pub(super) mod json;
pub(super) mod key_hash;
pub(super) mod key_source;
pub(super) mod legacy;
mod multipart;
mod record_id;
pub(super) mod request;
