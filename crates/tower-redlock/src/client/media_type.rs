//! The media type of a response.

use http::HeaderMap;
use http::header::CONTENT_TYPE;

/// Returns whether the `Content-Type` begins with this media type, in any letter case (RFC 9110,
/// section 8.3.1). The `mime` crate refuses some values that this section allows, such as those with
/// a space before the semicolon.
pub(super) fn has_media_type(headers: &HeaderMap, media_type: &str) -> bool {
    let Some(content_type) = headers.get(CONTENT_TYPE) else { return false };
    let start = content_type.as_bytes().get(..media_type.len());
    start.is_some_and(|start| start.eq_ignore_ascii_case(media_type.as_bytes()))
}
