//! The media type of a response.

use http::HeaderMap;
use http::header::CONTENT_TYPE;

/// Returns `true` if the `Content-Type` begins with `media_type`, in any letter case (RFC 9110,
/// section 8.3.1). This does not use the `mime` crate, because that crate rejects some valid
/// values, such as those with a space before the semicolon.
pub(super) fn has_media_type(headers: &HeaderMap, media_type: &str) -> bool {
    let Some(content_type) = headers.get(CONTENT_TYPE) else { return false };
    let start = content_type.as_bytes().get(..media_type.len());
    start.is_some_and(|start| start.eq_ignore_ascii_case(media_type.as_bytes()))
}
