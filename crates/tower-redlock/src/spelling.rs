//! Normalizes the headers of a request. Clients spell the same value in different ways, such as
//! `bearer` and `Bearer`, and all spellings must give the same lock key, caller and idempotency
//! record. The code calls the normalized form the *usual* spelling.

use std::borrow::Cow;

use http::header::AUTHORIZATION;
use http::request::Parts;
use http::{HeaderName, HeaderValue};

/// The known schemes of `Authorization` in their usual spelling. Schemes are case-insensitive (RFC
/// 9110, section 11.1).
///
/// An unknown first word is not normalized, because it may be part of a case-sensitive secret.
const SCHEMES: [&str; 18] = [
    "ApiKey",
    "AWS4-HMAC-SHA256",
    "Basic",
    "Bearer",
    "Digest",
    "DPoP",
    "GNAP",
    "Hawk",
    "HOBA",
    "Mutual",
    "Negotiate",
    "NTLM",
    "OAuth",
    "PrivateToken",
    "SCRAM-SHA-1",
    "SCRAM-SHA-256",
    "Token",
    "vapid",
];

/// Returns the request with normalized headers. Most requests are already normalized, and are not
/// copied. There are two rules:
///
/// - A value that is not valid UTF-8 is converted from Latin-1 to UTF-8. Browsers and Node.js send
///   `grün` in Latin-1, whereas curl and Go send it in UTF-8.
/// - `Authorization` becomes the scheme as it is spelled in [`SCHEMES`], one space, and the
///   credentials.
pub(crate) fn usual(parts: &Parts) -> Cow<'_, Parts> {
    if parts.headers.iter().all(|(name, value)| other(name, value).is_none()) {
        return Cow::Borrowed(parts);
    }
    let mut usual = parts.clone();
    for (name, value) in &mut usual.headers {
        if let Some(other) = other(name, value) {
            *value = other;
        }
    }
    Cow::Owned(usual)
}

/// Returns the normalized header value, or `None` if `value` is already normalized.
fn other(name: &HeaderName, value: &HeaderValue) -> Option<HeaderValue> {
    let text: Cow<'_, str> = match std::str::from_utf8(value.as_bytes()) {
        Ok(text) => text.into(),
        // The bytes of Latin-1 are the first 256 characters of Unicode.
        Err(_) => value.as_bytes().iter().copied().map(char::from).collect(),
    };
    let credentials = (name == AUTHORIZATION).then(|| credentials(&text)).flatten();
    let text = credentials.map_or(text, Cow::Owned);
    if text.as_bytes() == value.as_bytes() {
        return None;
    }
    let mut usual = HeaderValue::from_bytes(text.as_bytes()).ok()?;
    usual.set_sensitive(value.is_sensitive());
    Some(usual)
}

fn credentials(text: &str) -> Option<String> {
    let (scheme, credentials) = text.trim().split_once([' ', '\t'])?;
    let scheme = SCHEMES.iter().find(|known| known.eq_ignore_ascii_case(scheme))?;
    Some(format!("{scheme} {}", credentials.trim_start()))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use http::Request;

    use super::*;

    fn spelled(name: &str, value: &[u8]) -> Vec<u8> {
        let request = Request::post("/").header(name, HeaderValue::from_bytes(value).unwrap());
        let (parts, ()) = request.body(()).unwrap().into_parts();
        usual(&parts).headers[name].as_bytes().to_vec()
    }

    #[test]
    fn latin_1_and_utf_8_are_one_spelling() {
        for value in [&b"gr\xfcn"[..], "grün".as_bytes()] {
            assert_eq!(spelled("x-order", value), "grün".as_bytes());
        }
        assert_eq!(spelled("x-order", "ключ".as_bytes()), "ключ".as_bytes());
    }

    #[test]
    fn the_case_of_a_scheme_and_the_spaces_after_it_do_not_count() {
        for value in ["Bearer t T", "bearer t T", "BEARER  t T", "Bearer\tt T"] {
            assert_eq!(spelled("authorization", value.as_bytes()), b"Bearer t T");
        }
        for unchanged in ["bearer", "Secret a", "secret a", "a", ""] {
            assert_eq!(spelled("authorization", unchanged.as_bytes()), unchanged.as_bytes());
        }
        assert_eq!(spelled("x-order", b"bearer  t"), b"bearer  t");
    }

    #[test]
    fn a_request_in_the_usual_spelling_is_not_copied() {
        let text = HeaderValue::from_bytes("ü".as_bytes()).unwrap();
        let request = Request::post("/").header("authorization", "Bearer t").header("a", text);
        let (parts, ()) = request.body(()).unwrap().into_parts();
        assert_matches!(usual(&parts), Cow::Borrowed(_));
    }
}
