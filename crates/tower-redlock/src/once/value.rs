//! The stored form of a call's value: JSON in the body of a `Record`.
//!
//! The error messages of serde quote the value, which may be confidential. So the errors of this
//! module never include serde's message.

use std::any::type_name;
use std::mem::discriminant;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::BoxError;
use crate::records::Record;
use crate::records::call::{MAX_VALUE_BYTES, MEDIA_TYPE};

/// Returns the JSON of a value, or the reason why the value is not stored.
pub(super) fn encode<T: Serialize + DeserializeOwned>(value: &T) -> Result<Bytes, String> {
    let name = type_name::<T>();
    let Ok(json) = serde_json::to_vec(value) else {
        return Err(format!("`{name}` can't be serialized as JSON"));
    };
    if json.len() > MAX_VALUE_BYTES {
        return Err(format!("its JSON has {} bytes, and the limit is 1 MiB", json.len()));
    }
    let Ok(read) = serde_json::from_slice::<T>(&json) else {
        return Err(format!("`{name}` can't be read back from its JSON"));
    };
    // `T` need not implement `PartialEq`, so compare the variants, and the JSON of both values.
    // A `Cow` is always read back as `Owned`, which does not change its value.
    let is_cow = name.starts_with("alloc::borrow::Cow<");
    let is_same_variant = is_cow || discriminant(&read) == discriminant(value);
    let is_same_json = serde_json::to_vec(&read).is_ok_and(|again| has_same_bytes(&json, &again));
    if !(is_same_variant && is_same_json) {
        return Err(format!("`{name}` would be read back from its JSON as another value"));
    }
    Ok(json.into())
}

/// Returns true if two texts have the same bytes in any order. The order is ignored because that of
/// a `HashSet` or a `HashMap` changes when it is read back.
fn has_same_bytes(one: &[u8], other: &[u8]) -> bool {
    let counts = |text: &[u8]| {
        let mut counts = [0_usize; 256];
        for byte in text {
            counts[usize::from(*byte)] += 1;
        }
        counts
    };
    one == other || counts(one) == counts(other)
}

/// Returns the value in a record, or the reason why it has none.
pub(super) fn decode<T: DeserializeOwned>(record: &Record) -> Result<T, BoxError> {
    if !record.status.is_success() {
        return Err(format!("it was settled with the status {}", record.status.as_u16()).into());
    }
    // A zero-sized type, such as `()`, needs no stored value. Create it from whichever of the empty
    // JSON values it accepts.
    if size_of::<T>() == 0
        && let Some(unit) = ["null", "{}", "[]"].iter().find_map(|it| serde_json::from_str(it).ok())
    {
        return Ok(unit);
    }
    if !record.headers.get(CONTENT_TYPE).is_some_and(|stored| *stored == MEDIA_TYPE) {
        return Err("it was settled without a value".into());
    }
    let json = record
        .body
        .as_ref()
        .ok_or("its value was too large, or JSON could not keep it unchanged")?;
    serde_json::from_slice(json).map_err(|error| {
        let column = error.column();
        format!("its JSON does not match `{}` at column {column}", type_name::<T>()).into()
    })
}
