//! Helpers that recognize gRPC requests and responses by their headers, and read their status.

use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue};

/// The status of a call. It is in the headers if the response has no body, and otherwise in the
/// trailers.
pub(crate) const STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// The text that explains the [`STATUS`].
pub(crate) const MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// The structured details of the [`STATUS`].
const DETAILS: HeaderName = HeaderName::from_static("grpc-status-details-bin");

/// Returns the `Content-Type` if it is that of gRPC or gRPC-Web, in any encoding. Returns `None`
/// for all other requests and responses.
pub(crate) fn content_type(headers: &HeaderMap) -> Option<HeaderValue> {
    let content_type = headers.get(CONTENT_TYPE)?;
    content_type.as_bytes().starts_with(b"application/grpc").then(|| content_type.clone())
}

/// Returns `true` if the gRPC status is `UNIMPLEMENTED`, with which a router answers an unknown
/// method.
pub(crate) fn is_unimplemented(response: &HeaderMap) -> bool {
    response.get(STATUS).is_some_and(|status| status == "12")
}

/// Returns `true` if the headers contain a gRPC status other than `OK`.
pub(crate) fn is_error(headers: &HeaderMap) -> bool {
    headers.get(STATUS).is_some_and(|status| status != "0")
}

/// Returns `true` if the gRPC status is `CANCELLED` or `DEADLINE_EXCEEDED`. `CANCELLED` counts as a
/// timeout because tonic responds with it when its own timeout expires.
pub(crate) fn is_timeout(headers: &HeaderMap) -> bool {
    headers.get(STATUS).is_some_and(|status| status == "1" || status == "4")
}

/// Returns `true` if the gRPC status is `ALREADY_EXISTS`, `RESOURCE_EXHAUSTED` or `ABORTED`. These
/// are gRPC's counterparts of the HTTP statuses 409, 429 and 423.
pub(crate) fn is_conflict_or_limit(headers: &HeaderMap) -> bool {
    headers.get(STATUS).is_some_and(|status| matches!(status.as_bytes(), b"6" | b"8" | b"10"))
}

/// Returns `true` if the call uses gRPC proper, in which a response that contains a message has to
/// end with trailers that carry its status. Returns `false` for plain HTTP, and for gRPC-Web, which
/// sends the status in the body. `request` is the [`content_type`] of the request.
pub(crate) fn needs_trailers(request: Option<&HeaderValue>, response: &HeaderMap) -> bool {
    let response = content_type(response);
    let content_types = [request, response.as_ref()];
    let is_grpc = content_types.iter().any(Option::is_some);
    let mut content_types = content_types.into_iter().flatten();
    let is_web = content_types.any(|it| it.as_bytes().starts_with(b"application/grpc-web"));
    is_grpc && !is_web
}

/// Removes the fields [`STATUS`], [`MESSAGE`] and [`DETAILS`], and returns them. If there is no
/// `STATUS`, removes nothing and returns `None`.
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
