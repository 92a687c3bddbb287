//! The headers by which gRPC differs from other HTTP.

use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue};

/// The status of a call. It is in the headers if the response has no body, and otherwise in the
/// trailers.
pub(crate) const STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// Returns the content type of a request that was sent by gRPC or gRPC-Web, in any encoding.
pub(crate) fn content_type(headers: &HeaderMap) -> Option<HeaderValue> {
    let content_type = headers.get(CONTENT_TYPE)?;
    content_type.as_bytes().starts_with(b"application/grpc").then(|| content_type.clone())
}
