//! The stored form of headers and trailers: one line `name: value\r\n` for each value, as in
//! HTTP/1.1.

use http::{HeaderMap, HeaderName, HeaderValue};

use crate::BoxError;

/// Encodes headers. No escaping is needed, because a `HeaderValue` contains no line break.
pub(crate) fn encode(headers: &HeaderMap) -> Vec<u8> {
    let line_len =
        |(name, value): (&HeaderName, &HeaderValue)| name.as_str().len() + value.len() + 4;
    let mut lines = Vec::with_capacity(headers.iter().map(line_len).sum());
    for (name, value) in headers {
        for part in [name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"] {
            lines.extend_from_slice(part);
        }
    }
    lines
}

pub(crate) fn decode(lines: &[u8]) -> Result<HeaderMap, BoxError> {
    let mut headers = HeaderMap::new();
    for line in lines.split_inclusive(|byte| *byte == b'\n') {
        let line = line.strip_suffix(b"\r\n").ok_or("a stored header has no line end")?;
        let colon =
            line.iter().position(|byte| *byte == b':').ok_or("a stored header has no value")?;
        let (name, value) = line.split_at(colon);
        let value = value.strip_prefix(b": ").ok_or("a stored header has no value")?;
        headers.try_append(HeaderName::from_bytes(name)?, HeaderValue::from_bytes(value)?)?;
    }
    Ok(headers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_headers_are_restored_byte_by_byte() {
        let mut kept = HeaderMap::new();

        kept.append("location", HeaderValue::from_static("/payments/7: 8"));
        kept.append("x-name", HeaderValue::from_bytes("Zoë".as_bytes()).unwrap());
        kept.append("x-name", HeaderValue::from_static(""));

        assert_eq!(decode(&encode(&kept)).unwrap(), kept);
        assert!(decode(&encode(&HeaderMap::new())).unwrap().is_empty());
        for broken in ["a: b", "a\r\n", "a:b\r\n", ": b\r\n"] {
            assert!(decode(broken.as_bytes()).is_err(), "{broken}");
        }
    }
}
