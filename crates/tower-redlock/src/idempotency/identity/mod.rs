//! The facts that identify a request: its caller, its idempotency key and its payload. The record
//! id and the fingerprint are computed from these facts.

pub(super) mod caller;
mod fingerprint;
pub(super) mod json;
pub(super) mod key_hash;
pub(super) mod key_source;
pub(super) mod legacy;
mod multipart;
mod record_id;
pub(super) mod request;
