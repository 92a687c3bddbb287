//! Converts a stored [`Record`] back into an HTTP response.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response};

use super::{EXPIRES_IN, REPLAYED};
use crate::grpc;
use crate::records::clock::unix_now;
use crate::records::store::record::Record;

/// Builds the response to replay. Returns `None` if the record was stored without its body.
pub(super) fn response(record: &Record) -> Option<Response<Bytes>> {
    let mut response = Response::new(record.body.clone()?);
    *response.status_mut() = record.status;
    *response.headers_mut() = record.headers.clone();
    response.headers_mut().insert(REPLAYED, HeaderValue::from_static("true"));
    publish_expiry(record.expires_at, response.headers_mut());
    Some(response)
}

/// Returns whether the response is a 5xx, or has a gRPC status other than OK in its headers or
/// trailers.
pub(super) fn is_error(record: &Record) -> bool {
    record.status.is_server_error()
        || grpc::is_error(&record.headers)
        || grpc::is_error(&record.trailers)
}

/// Sets `Idempotency-Expires-In` to the number of seconds until `expires_at`, which is a Unix time.
/// The value is capped at 100 years, which is what a record that never expires reports.
pub(super) fn publish_expiry(expires_at: u64, headers: &mut HeaderMap) {
    const CENTURY: u64 = 100 * 365 * 24 * 3_600;
    let left = expires_at.saturating_sub(unix_now());
    headers.insert(EXPIRES_IN, left.min(CENTURY).into());
}
