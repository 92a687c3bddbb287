//! Recognizes a *placeholder*: an empty response from which an outer middleware probably builds the
//! real response.
//!
//! For example, an application's error type may convert to an empty 200 that carries the error in
//! its extensions, and an outer middleware then renders the error. Extensions are not stored. So if
//! the layer replayed the placeholder, the retry of a declined payment would get a plain 200.

use http::header::CONTENT_LENGTH;
use http::{StatusCode, response};

use super::EXPIRES_IN;
use crate::rejection::RejectionKind;

/// Returns true if a response has extensions, but no other content: its body is empty, its status
/// is 200 or 500, and the application has set no headers. A `Rejection` is never a placeholder.
pub(super) fn is_placeholder(response: &response::Parts, body: &[u8]) -> bool {
    body.is_empty()
        && !response.extensions.is_empty()
        && matches!(response.status, StatusCode::OK | StatusCode::INTERNAL_SERVER_ERROR)
        // Ignore `EXPIRES_IN`, which an inner `IdempotencyLayer` adds even to a placeholder.
        && response.headers.keys().all(|name| name == CONTENT_LENGTH || name == EXPIRES_IN)
        && response.extensions.get::<RejectionKind>().is_none()
}
