//! Recognizes a response from which an outer middleware probably builds the real one.
//!
//! An error type may answer with an empty 200, and put itself into the extensions. No extension is
//! stored, so the replay of a declined card would be that 200.

use http::header::CONTENT_LENGTH;
use http::{StatusCode, response};

use super::EXPIRES_IN;
use crate::rejection::RejectionKind;

/// Returns whether a response has nothing but extensions and a default status.
pub(super) fn is_placeholder(response: &response::Parts, body: &[u8]) -> bool {
    body.is_empty()
        && !response.extensions.is_empty()
        && matches!(response.status, StatusCode::OK | StatusCode::INTERNAL_SERVER_ERROR)
        // An inner `IdempotencyLayer` adds its expiry to a placeholder too.
        && response.headers.keys().all(|name| name == CONTENT_LENGTH || name == EXPIRES_IN)
        && response.extensions.get::<RejectionKind>().is_none()
}
