//! The names of the keys and the fields of an entry. The [guide](crate::guide::redis_records)
//! describes them.

use std::fmt::Write;
use std::mem::take;
use std::str::FromStr;
use std::sync::Arc;

use bytes::Bytes;
use http::StatusCode;
use redlock_core::FencingToken;

use crate::records::fingerprint::Fingerprint;
use crate::records::id::RecordId;
use crate::records::label::Label;
use crate::records::store::header_lines;
use crate::records::store::readable::DamagedRecord;
use crate::records::store::record::{Record, unix_now};
use crate::records::store::{Attempt, Entry};

const VERSION: &str = "1";

const REPAIR: &str = "delete the key of this record only if its request did no work or is no \
                      longer retried, because a retry is then handled again";

/// The names and values of the Redis hash that stores an entry. Empty if the entry does not exist.
pub(super) struct Fields(pub(super) Vec<(Vec<u8>, Vec<u8>)>);

impl Fields {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn get(&self, name: &str) -> Option<&[u8]> {
        self.0.iter().find(|field| field.0 == name.as_bytes()).map(|field| &*field.1)
    }

    fn take(&mut self, name: &str) -> Option<Vec<u8>> {
        self.0.iter_mut().find(|field| field.0 == name.as_bytes()).map(|field| take(&mut field.1))
    }

    /// Returns `self`, or no fields if the entry is missing or has expired. This must agree with
    /// `live_entry` in `records.lua`.
    pub(super) fn if_live(self) -> Self {
        let exists = ["version", "state", "expires_at"].iter().any(|name| self.get(name).is_some());
        let expires_at = self.get("expires_at").and_then(parse::<u64>);
        let has_expired = expires_at.is_some_and(|at| at <= unix_now());
        if exists && !has_expired { self } else { Self(Vec::new()) }
    }
}

/// Builds the Redis keys of a store from their common prefix.
#[derive(Clone, Debug)]
pub(super) struct Keys(Arc<str>);

impl Keys {
    /// Appends `{redlock}:records:` to the prefix. Unless the prefix has its own hash tag,
    /// `{redlock}` keeps all records in one cluster slot. Lock keys may not contain `{redlock}`, so
    /// they never collide with records.
    pub(super) fn new(prefix: &str) -> Self {
        Self(format!("{prefix}{{redlock}}:records:").into())
    }

    /// Returns the key of the sorted set that indexes all entries by their expiry.
    pub(super) fn expiry(&self) -> String {
        [&self.0, "expiry"].concat()
    }

    /// Returns the key of the hash of an entry.
    pub(super) fn entry(&self, id: &RecordId) -> String {
        let mut key = String::with_capacity(self.0.len() + 64);
        let _infallible = write!(key, "{}{id}", self.0);
        key
    }

    /// Returns the keys that the script expects: the two indexes, and then the hashes of these
    /// entries.
    pub(super) fn of(&self, ids: &[RecordId]) -> Vec<String> {
        let indexes = [self.expiry(), [&self.0, "unfinished"].concat()];
        indexes.into_iter().chain(ids.iter().map(|id| self.entry(id))).collect()
    }
}

pub(super) fn token(token: Option<FencingToken>) -> Bytes {
    token.map_or(0, |token| token.get()).to_string().into()
}

pub(super) fn has_token(fields: &Fields, expected: Option<FencingToken>) -> bool {
    fields.get("token").is_some_and(|stored| *stored == *token(expected))
}

/// Returns the arguments for `HSET`: alternating names and values. Unused fields are written as
/// empty, so that one `HSET` replaces the whole entry. `records.lua` relies on the order.
pub(super) fn encode(entry: &Entry, fencing_token: Option<FencingToken>) -> Vec<Bytes> {
    let (state, fingerprint, started_at, record) = match entry {
        Entry::Unfinished(attempt) => {
            ("attempt", attempt.fingerprint, attempt.started_at.to_string(), None)
        }
        Entry::Finished(record) => {
            let state = if record.body.is_some() { "response" } else { "no-body" };
            (state, record.fingerprint, String::new(), Some(record))
        }
    };
    let of_record = |field: fn(&Record) -> Bytes| record.map(field).unwrap_or_default();
    // An attempt stores `latest_at` in the `body` field. Stored attempts have it there, and the
    // other processes of a rolling deployment read and replace it there.
    let body = match entry {
        Entry::Unfinished(attempt) => attempt.latest_at.map(|time| time.to_string().into()),
        Entry::Finished(record) => record.body.clone(),
    };
    let headers = match entry {
        Entry::Unfinished(attempt) => attempt.label.encode(),
        Entry::Finished(record) => header_lines::encode(&record.headers),
    };
    let fields: [(&'static str, Bytes); 10] = [
        ("version", VERSION.into()),
        ("state", state.into()),
        ("token", token(fencing_token)),
        ("expires_at", entry.expires_at().to_string().into()),
        ("fingerprint", fingerprint.as_bytes().to_vec().into()),
        ("started_at", started_at.into()),
        ("status", of_record(|record| record.status.as_u16().to_string().into())),
        ("headers", headers.into()),
        ("trailers", of_record(|record| header_lines::encode(&record.trailers).into())),
        ("body", body.unwrap_or_default()),
    ];
    fields.into_iter().flat_map(|(name, value)| [name.into(), value]).collect()
}

/// Decodes the entry in a Redis hash. A damaged hash is an error: if it counted as missing, its
/// request would be handled again.
pub(super) fn decode(id: &RecordId, fields: Fields) -> Result<Option<Entry>, DamagedRecord> {
    if fields.is_empty() {
        return Ok(None);
    }
    if let Some(version) = fields.get("version").filter(|version| *version != VERSION.as_bytes()) {
        let version = version.escape_ascii();
        let message = format!(
            "the record {id} in Redis has format version {version}, and this program reads \
             version {VERSION}: update `tower-redlock`"
        );
        return Err(DamagedRecord::new(id, message));
    }
    entry(fields).map(Some).map_err(|field| {
        let message = format!(
            "the field `{field}` of the record {id} in Redis is missing or invalid: {REPAIR}"
        );
        DamagedRecord::new(id, message)
    })
}

/// The error for a key that has a type other than a hash.
pub(super) fn no_hash(id: &RecordId) -> DamagedRecord {
    DamagedRecord::new(id, format!("the record {id} in Redis is not a hash: {REPAIR}"))
}

/// Parses a member of the sorted set `unfinished` as a record id.
pub(super) fn indexed_id(member: &[u8]) -> Result<RecordId, DamagedRecord> {
    parse(member).ok_or_else(|| {
        let member = member.escape_ascii();
        let message = format!(
            "the index of unfinished records in Redis has the member \"{member}\", which is no \
             id: remove it with ZREM"
        );
        DamagedRecord::new(member, message)
    })
}

/// Decodes the fields of a Redis hash. The error is the name of a missing or invalid field.
fn entry(mut fields: Fields) -> Result<Entry, &'static str> {
    let body = fields.take("body");
    let bytes = |name: &'static str| fields.get(name).ok_or(name);
    let number = |name: &'static str| parse::<u64>(bytes(name)?).ok_or(name);
    let headers = |name: &'static str| header_lines::decode(bytes(name)?).map_err(|_| name);
    let fingerprint = bytes("fingerprint")?.try_into().map_err(|_| "fingerprint")?;
    let fingerprint = Fingerprint::from_bytes(fingerprint);
    let expires_at = number("expires_at")?;
    let body = match bytes("state")? {
        b"attempt" => {
            let attempt = Attempt::new(fingerprint, number("started_at")?, expires_at);
            let attempt = attempt.with_latest_at(body.as_deref().and_then(parse));
            let label = Label::decode(fields.get("headers").unwrap_or_default());
            return Ok(Entry::Unfinished(attempt.with_label(label)));
        }
        b"response" => Some(body.ok_or("body")?.into()),
        b"no-body" => None,
        _ => return Err("state"),
    };
    let status = parse::<StatusCode>(bytes("status")?).ok_or("status")?;
    let record = Record::new(fingerprint, status, headers("headers")?, body, expires_at);
    Ok(Entry::Finished(record.with_trailers(headers("trailers")?)))
}

fn parse<T: FromStr>(bytes: &[u8]) -> Option<T> {
    std::str::from_utf8(bytes).ok()?.parse().ok()
}
