//! The stored form of a call's value: JSON in the body of a `Record`.
//!
//! The error messages of serde quote the value, which may be confidential. So the errors of this
//! module never include serde's message.

use std::any::type_name;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, StatusCode};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::BoxError;
use crate::records::Record;
use crate::records::call::ENDED;

/// The largest value that is stored, in bytes of JSON.
const MAX_BYTES: usize = 1024 * 1024;

/// The `Content-Type` of a record that `Once` has stored. It distinguishes a value of the work from
/// an HTTP response that was stored under the same id when the record was reconciled.
const MEDIA_TYPE: HeaderValue = HeaderValue::from_static("application/vnd.redlock.once+json");

/// Returns the JSON of a value, or the reason why the value is not stored.
pub(super) fn encode<T: Serialize>(value: &T) -> Result<Bytes, String> {
    let Ok(json) = serde_json::to_vec(value) else {
        return Err(format!("`{}` can't be serialized as JSON", type_name::<T>()));
    };
    if json.len() > MAX_BYTES {
        return Err(format!("its JSON has {} bytes, and the limit is 1 MiB", json.len()));
    }
    Ok(json.into())
}

/// Builds the completed record of a run. If `json` is `None`, the record has no value, and only
/// says that the work was done.
pub(super) fn record(json: Option<Bytes>, expires_at: u64) -> Record {
    let mut headers = HeaderMap::new();
    headers.insert(CONTENT_TYPE, MEDIA_TYPE);
    Record::new(ENDED, StatusCode::OK, headers, json, expires_at)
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
    let json = record.body.as_ref().ok_or("its value was too large, or could not be serialized")?;
    serde_json::from_slice(json).map_err(|error| {
        let column = error.column();
        format!("its JSON does not match `{}` at column {column}", type_name::<T>()).into()
    })
}
