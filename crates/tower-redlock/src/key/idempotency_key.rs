//! Parses the `Idempotency-Key` header. The key functions, the `IdempotencyLayer` and the client
//! all use this module.

use std::fmt;

use http::HeaderName;
use http::request::Parts;

use super::resource::KeyRejection;

/// The name of the request header that carries the idempotency key, as in
/// `Idempotency-Key: "8e03978e-40d5-43dd-bc93-6894a57f9324"`.
pub const HEADER: HeaderName = HeaderName::from_static("idempotency-key");

/// The maximum length of an idempotency key in bytes, without its quotes.
pub(crate) const MAX_LEN: usize = 255;

/// Formats the name of a header for error messages.
pub(crate) fn display_name(name: &HeaderName) -> impl fmt::Display {
    let name = if *name == HEADER { "Idempotency-Key" } else { name.as_str() };
    fmt::from_fn(move |f| write!(f, "`{name}`"))
}

/// Returns the `Idempotency-Key` of a request without its quotes, or `None` if the header is
/// missing.
///
/// Use this function in a service that implements idempotency itself. With an
/// [`IdempotencyLayer`](crate::idempotency::IdempotencyLayer), you do not need it.
///
/// ```
/// use tower_redlock::idempotency;
///
/// let request = http::Request::post("/payments").header("idempotency-key", "\"order-1\"");
/// let (parts, ()) = request.body(())?.into_parts();
/// assert_eq!(idempotency::key(&parts)?.as_deref(), Some("order-1"));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Errors
///
/// Returns a [`KeyRejection`] with status 400 if the header is sent more than once, or if the key
/// is invalid. A valid key has 1 to 255 characters, and one of two forms:
///
/// - A quoted string (RFC 9651, section 3.3.3). Parameters after the string, such as `;a=1`, are
///   ignored.
/// - Without quotes, visible ASCII characters other than `,`, `"` and `\`.
pub fn key(parts: &Parts) -> Result<Option<String>, KeyRejection> {
    in_header(parts, &HEADER)
}

/// Like [`key`], for a header with another name.
pub(crate) fn in_header(parts: &Parts, name: &HeaderName) -> Result<Option<String>, KeyRejection> {
    let mut values = parts.headers.get_all(name).iter();
    let value = match (values.next(), values.next()) {
        (None, _) => return Ok(None),
        (Some(value), None) => value.to_str().ok().and_then(unquoted),
        (Some(_), Some(_)) => {
            return Err(format!("the header {} was sent more than once", display_name(name)).into());
        }
    };
    match value {
        Some(key) if (1..=MAX_LEN).contains(&key.len()) => Ok(Some(key)),
        _ => {
            let detail = format!(
                "{} must be 1 to {MAX_LEN} visible ASCII characters; if it has a space, a comma, a \
                 double quote or a backslash, put it in double quotes, and escape the last two with \
                 a backslash",
                display_name(name)
            );
            Err(detail.into())
        }
    }
}

/// Returns the key in a header value, or `None` if the value is invalid. The value is either a
/// quoted string with optional parameters, or an unquoted key, which is what most clients send.
fn unquoted(value: &str) -> Option<String> {
    let Some(rest) = value.strip_prefix('"') else {
        let bare = value.bytes().all(|byte| byte.is_ascii_graphic() && !b"\"\\,".contains(&byte));
        return bare.then(|| value.to_owned());
    };
    let (key, mut parameters) = string(rest)?;
    // Skip the parameters. Unknown parameters are allowed, so that later versions of a header's
    // specification can add new ones (RFC 9651, section 2).
    while !parameters.is_empty() {
        parameters = after_parameter(parameters)?;
    }
    Some(key)
}

/// Parses a quoted string (RFC 9651, section 4.2.5). `rest` begins after the opening quote. Returns
/// the unescaped string, and the text after the closing quote.
fn string(rest: &str) -> Option<(String, &str)> {
    let mut string = String::with_capacity(rest.len());
    let mut chars = rest.chars();
    loop {
        match chars.next()? {
            '"' => return Some((string, chars.as_str())),
            '\\' => string.push(chars.next().filter(|escaped| matches!(escaped, '"' | '\\'))?),
            plain if plain.is_ascii_graphic() || plain == ' ' => string.push(plain),
            _ => return None,
        }
    }
}

/// Skips one parameter, such as `; a=1` (RFC 9651, section 4.2.3.2), and returns the text after it.
/// Returns `None` if the parameter is invalid.
fn after_parameter(parameters: &str) -> Option<&str> {
    let name = parameters.strip_prefix(';')?.trim_start_matches(' ');
    if !name.starts_with(|first: char| first.is_ascii_lowercase() || first == '*') {
        return None;
    }
    let is_name = |char: char| {
        char.is_ascii_lowercase() || char.is_ascii_digit() || matches!(char, '_' | '-' | '.' | '*')
    };
    let rest = name.trim_start_matches(is_name);
    let Some(value) = rest.strip_prefix('=') else { return Some(rest) };
    if let Some(quoted) = value.strip_prefix('"') {
        return string(quoted).map(|(_, rest)| rest);
    }
    let is_value = |char: char| char.is_ascii_graphic() && !matches!(char, ';' | ',' | '"' | '\\');
    let rest = value.trim_start_matches(is_value);
    (rest.len() < value.len()).then_some(rest)
}

#[cfg(test)]
mod tests {
    use http::{HeaderValue, Request};

    use super::*;

    fn parts(request: http::request::Builder) -> Parts {
        request.body(()).unwrap().into_parts().0
    }

    fn parse(values: &[&str]) -> Result<Option<String>, u16> {
        let request = values.iter().fold(Request::post("/"), |request, value| {
            request.header(HEADER, HeaderValue::from_bytes(value.as_bytes()).unwrap())
        });
        key(&parts(request)).map_err(|rejection| rejection.status().as_u16())
    }

    #[test]
    fn quotes_around_a_key_are_optional() {
        assert_eq!(parse(&[]), Ok(None));
        for (value, expected) in
            [("k-1", "k-1"), ("\"k-1\"", "k-1"), ("\"a b\"", "a b"), (r#""a\"b\\c""#, r#"a"b\c"#)]
        {
            assert_eq!(parse(&[value]), Ok(Some(expected.into())), "{value}");
        }
    }

    #[test]
    fn parameters_of_a_quoted_key_are_ignored_if_they_are_valid() {
        for parameters in [";a", ";a=1", "; *b-c=:aGk=:;d=\"x;\\\"y\"", ";a=?0; b=t/1"] {
            assert_eq!(parse(&[&format!("\"k\"{parameters}")]), Ok(Some("k".into())));
        }
        for parameters in [";", ";A=1", ";a=", ";a=1,", " ;a", "a=1", ";a=\"x", ";a=1 "] {
            assert_eq!(parse(&[&format!("\"k\"{parameters}")]), Err(400), "{parameters}");
        }
        assert_eq!(parse(&["k;a=1"]), Ok(Some("k;a=1".into())), "an unquoted key has none");
    }

    #[test]
    fn an_invalid_or_duplicate_key_is_400() {
        let long = "k".repeat(256);
        let bad = ["", "\"\"", "\"", "\"a", "a\"", "\"a\"b", "a, b", "a b", "ä", r#""\n""#];
        for value in bad.into_iter().chain([&*long]) {
            assert_eq!(parse(&[value]), Err(400), "{value}");
        }
        assert_eq!(parse(&["a", "a"]), Err(400));
        assert_eq!(parse(&[&"k".repeat(255)]), Ok(Some("k".repeat(255))));
    }
}
