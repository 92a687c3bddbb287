//! Reads the idempotency key from a header or from the body.

use std::borrow::Cow;
use std::fmt;
use std::sync::{Arc, Once};

use bytes::Bytes;
use http::header::CONTENT_ENCODING;
use http::request::Parts;
use http::{HeaderName, HeaderValue};
use serde_json::Value;

use super::json::Json;
use crate::key::KeyRejection;
use crate::key::idempotency_key::{HEADER, MAX_LEN, display_name, in_header};

/// The maximum number of bytes of a `Content-Encoding` header that a warning quotes.
const MAX_QUOTE: usize = 32;

type Find = Arc<dyn Fn(&Parts, &Bytes) -> Result<Option<String>, KeyRejection> + Send + Sync>;

/// The part of a request that contains its idempotency key. `Display` names that header or field
/// for error messages.
#[derive(Clone)]
pub(crate) enum KeySource {
    Header(HeaderName),
    /// A field of the JSON body. The values are its JSON pointer, its description for error
    /// messages, and the function that reads it.
    Field(String, Arc<str>, Find),
    /// A description for error messages, and a function that extracts the key from the request and
    /// its body.
    Request(Arc<str>, Find),
}

impl KeySource {
    /// Creates a source that reads the key from the JSON body. `field` is the name of a top-level
    /// field, or a JSON pointer (RFC 6901) if it starts with `/`.
    pub(crate) fn json(field: &str) -> Self {
        let pointer = if field.starts_with('/') {
            field.to_owned()
        } else {
            format!("/{}", field.replace('~', "~0").replace('/', "~1"))
        };
        let name: Arc<str> = format!("the field `{field}` of the JSON body").into();
        let location = Arc::clone(&name);
        let warned = Once::new();
        let at = pointer.clone();
        let find = move |parts: &Parts, body: &Bytes| in_json(parts, body, &at, &location, &warned);
        Self::Field(pointer, name, Arc::new(find))
    }

    /// Returns true if both sources read the same header, or the same JSON field. Functions can't
    /// be compared, so two `Request` sources never count as the same.
    pub(crate) fn is_same_as(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Header(one), Self::Header(other)) => one == other,
            (Self::Field(one, ..), Self::Field(other, ..)) => one == other,
            _ => false,
        }
    }

    pub(crate) fn is_header(&self, name: &HeaderName) -> bool {
        matches!(self, Self::Header(header) if header == name)
    }

    pub(crate) fn needs_body(&self) -> bool {
        !matches!(self, Self::Header(_))
    }

    /// Returns the key, or `None` if the request has none.
    pub(crate) fn key(&self, parts: &Parts, body: &Bytes) -> Result<Option<String>, KeyRejection> {
        match self {
            Self::Header(name) => in_header(parts, name),
            Self::Field(_, _, find) | Self::Request(_, find) => match find(parts, body)? {
                Some(key) if !(1..=MAX_LEN).contains(&key.chars().count()) => {
                    Err(format!("{self} must have 1 to {MAX_LEN} characters").into())
                }
                key => Ok(key),
            },
        }
    }

    /// Returns the rejection for a request that needs an idempotency key and has none.
    pub(crate) fn missing(&self) -> KeyRejection {
        match self {
            Self::Header(name) if *name == HEADER => {
                "this request requires an `Idempotency-Key`; choose a unique one".into()
            }
            _ => format!("{self} is missing; this request requires a unique key there").into(),
        }
    }
}

/// Returns the idempotency key at this JSON pointer. `location` describes the field in errors.
/// `warned` ensures that the warning about a compressed body is logged only once, because any
/// client can trigger it.
///
/// Invalid JSON is an error, and does not count as a missing key. Such a body may still contain a
/// key. If that key counted as missing, a layer with `optional` would run the handler again for
/// each retry.
fn in_json(
    parts: &Parts,
    body: &[u8],
    pointer: &str,
    location: &str,
    warned: &Once,
) -> Result<Option<String>, KeyRejection> {
    if body.is_empty() {
        return Ok(None);
    }
    let unreadable = |cause: &dyn fmt::Display| {
        KeyRejection::from(format!("{location} can't be read: {cause}; send valid JSON"))
    };
    // Tolerate invalid UTF-8, because the handler also accepts invalid bytes in JSON fields that it
    // does not deserialize.
    let text = String::from_utf8_lossy(body);
    let json = match (Json::new(&text), parts.headers.get(CONTENT_ENCODING)) {
        (Ok(json), _) => json,
        (Err(error), None) => return Err(unreadable(&error)),
        (Err(_), Some(encoding)) => {
            let error = format!(
                "{location} can't be read, because the body is compressed ({encoding:?}); send it \
                 uncompressed"
            );
            warned.call_once(|| warn_of_compression(location, encoding));
            return Err(error.into());
        }
    };
    let Some(value) = json.pointer(pointer).map(Json::text) else { return Ok(None) };
    if matches!(text, Cow::Owned(_)) && value.contains(char::REPLACEMENT_CHARACTER) {
        return Err(unreadable(&"it is not UTF-8"));
    }
    let wrong_type = || format!("{location} must be a string or an integer below 2^64").into();
    if value.starts_with(['{', '[']) {
        return Err(wrong_type());
    }
    match serde_json::from_str(value).map_err(|error| unreadable(&error))? {
        Value::Null => Ok(None),
        Value::String(text) => Ok(Some(text)),
        // Accept only integers, because two different keys could round to the same `f64`.
        Value::Number(number) if !number.is_f64() => Ok(Some(number.to_string())),
        _ => Err(wrong_type()),
    }
}

fn warn_of_compression(location: &str, encoding: &HeaderValue) {
    let encoding = encoding.as_bytes();
    let quote = encoding.get(..MAX_QUOTE).unwrap_or(encoding).escape_ascii();
    tracing::warn!(
        "{location} can't be read, because the body is compressed (\"{quote}\"): add a \
         `RequestDecompressionLayer` before the `IdempotencyLayer`"
    );
}

impl Default for KeySource {
    fn default() -> Self {
        Self::Header(HEADER)
    }
}

impl fmt::Display for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Header(name) => display_name(name).fmt(f),
            Self::Field(_, name, _) | Self::Request(name, _) => f.write_str(name),
        }
    }
}

impl fmt::Debug for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}
