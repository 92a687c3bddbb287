//! The headers by which gRPC differs from other HTTP.

use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue};

/// The status of a call. It is in the headers if the response has no body, and otherwise in the
/// trailers.
pub(crate) const STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// The text that explains the [`STATUS`].
pub(crate) const MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// The structured details of the [`STATUS`].
const DETAILS: HeaderName = HeaderName::from_static("grpc-status-details-bin");

/// Returns the content type of a request that was sent by gRPC or gRPC-Web, in any encoding.
pub(crate) fn content_type(headers: &HeaderMap) -> Option<HeaderValue> {
    let content_type = headers.get(CONTENT_TYPE)?;
    content_type.as_bytes().starts_with(b"application/grpc").then(|| content_type.clone())
}

/// Returns whether these headers have the status with which a router answers an unknown method.
pub(crate) fn is_unimplemented(response: &HeaderMap) -> bool {
    response.get(STATUS).is_some_and(|status| status == "12")
}

/// Returns whether the headers of a response have the status of a call that has failed.
pub(crate) fn is_error(headers: &HeaderMap) -> bool {
    headers.get(STATUS).is_some_and(|status| status != "0")
}

/// Returns whether the headers of a response have the status `CANCELLED` or `DEADLINE_EXCEEDED`.
/// tonic answers its own timeout with the first of these.
pub(crate) fn is_timeout(headers: &HeaderMap) -> bool {
    headers.get(STATUS).is_some_and(|status| status == "1" || status == "4")
}

/// Returns whether the headers of a response have the status `ALREADY_EXISTS`, `RESOURCE_EXHAUSTED`
/// or `ABORTED`, which correspond to HTTP's 409, 423 and 429.
pub(crate) fn is_conflict_or_limit(headers: &HeaderMap) -> bool {
    headers.get(STATUS).is_some_and(|status| matches!(status.as_bytes(), b"6" | b"8" | b"10"))
}

/// Returns whether a response with these headers has to end with trailers if it has a message.
/// `request` is the [`content_type`] of its request. gRPC-Web has its status in the body instead.
pub(crate) fn needs_trailers(request: Option<&HeaderValue>, response: &HeaderMap) -> bool {
    let response = content_type(response);
    let content_types = [request, response.as_ref()];
    let is_grpc = content_types.iter().any(Option::is_some);
    let mut content_types = content_types.into_iter().flatten();
    let is_web = content_types.any(|it| it.as_bytes().starts_with(b"application/grpc-web"));
    is_grpc && !is_web
}

/// Removes the status with its text and its details, and returns them. Returns `None`, and removes
/// nothing, if there is no status.
pub(crate) fn take_status(fields: &mut HeaderMap) -> Option<HeaderMap> {
    if !fields.contains_key(STATUS) {
        return None;
    }
    let mut status = HeaderMap::new();
    for name in [STATUS, MESSAGE, DETAILS] {
        if let Some(value) = fields.remove(&name) {
            status.insert(name, value);
        }
    }
    Some(status)
}
