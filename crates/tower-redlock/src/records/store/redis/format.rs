//! The Redis keys of a store, and the fields of an entry. The API docs of
//! [`RedisRecords`](super::RedisRecords#stored-format) describe this format.

use core::fmt::NumBuffer;
use std::borrow::Cow;
use std::fmt::{Display, Write};
use std::mem::take;
use std::str::FromStr;

use http::StatusCode;
use redlock_core::FencingToken;

use crate::records::attempt::Attempt;
use crate::records::clock::unix_now;
use crate::records::fingerprint::Fingerprint;
use crate::records::id::RecordId;
use crate::records::label::Label;
use crate::records::run_info::RunInfo;
use crate::records::store::Entry;
use crate::records::store::header_lines;
use crate::records::store::readable::DamagedRecord;
use crate::records::store::record::Record;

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
#[derive(Debug)]
pub(super) struct Keys {
    prefix: String,
    /// The key of the sorted set that indexes all entries by their expiry.
    pub(super) expiry: String,
    /// The key of the sorted set that indexes the in-progress records by their start time.
    pub(super) unfinished: String,
}

impl Keys {
    /// Appends `{redlock}:records:` to the prefix. Unless the prefix has its own hash tag,
    /// `{redlock}` keeps all records in one hash slot of a cluster. Lock keys may not contain
    /// `{redlock}`, so they never collide with records.
    pub(super) fn new(prefix: &str) -> Self {
        let prefix = format!("{prefix}{{redlock}}:records:");
        let expiry = format!("{prefix}expiry");
        let unfinished = format!("{prefix}unfinished");
        Self { prefix, expiry, unfinished }
    }

    /// Returns the key of the hash of an entry.
    pub(super) fn entry(&self, id: &RecordId) -> String {
        let mut key = String::with_capacity(self.prefix.len() + 64);
        let _infallible = write!(key, "{}{id}", self.prefix);
        key
    }
}

/// An argument of `records.lua`.
pub(super) type Argument<'a> = Cow<'a, [u8]>;

pub(super) fn argument(value: impl Display) -> Argument<'static> {
    value.to_string().into_bytes().into()
}

fn number(number: u64) -> Argument<'static> {
    number.format_into(&mut NumBuffer::new()).as_bytes().to_vec().into()
}

pub(super) fn token(token: Option<FencingToken>) -> Argument<'static> {
    number(token.map_or(0, |token| token.get()))
}

pub(super) fn has_token(fields: &Fields, expected: Option<FencingToken>) -> bool {
    fields.get("token").is_some_and(|stored| *stored == *token(expected))
}

/// Returns the values of the fields `state`, `token`, `expires_at`, `fingerprint`, `started_at`,
/// `status`, `headers`, `trailers` and `body`. `records.lua` relies on this order, and adds the
/// field names and the `version`. Unused fields are written as empty strings, so that one `HSET`
/// replaces the whole entry.
pub(super) fn encode(entry: &Entry, fencing_token: Option<FencingToken>) -> [Argument<'_>; 9] {
    let empty = Argument::default;
    match entry {
        Entry::Unfinished(attempt) => [
            b"attempt".into(),
            token(fencing_token),
            number(attempt.expires_at),
            attempt.fingerprint.as_bytes().into(),
            number(attempt.started_at),
            empty(),
            attempt.label.encode().into(),
            attempt.run_info.encode().into(),
            // An in-progress record has no body, and stores `latest_at` in the `body` field. It
            // can't move to a field of its own: existing records have it in `body`, and during a
            // rolling deployment older processes read and overwrite it there.
            attempt.latest_at.map(number).unwrap_or_default(),
        ],
        Entry::Finished(record) => [
            if record.body.is_some() { b"response".into() } else { b"no-body".into() },
            token(fencing_token),
            number(record.expires_at),
            record.fingerprint.as_bytes().into(),
            empty(),
            record.status.as_str().as_bytes().into(),
            header_lines::encode(&record.headers).into(),
            header_lines::encode(&record.trailers).into(),
            record.body.as_deref().unwrap_or_default().into(),
        ],
    }
}

/// Decodes the entry in a Redis hash. A damaged hash is an error: if it counted as missing, a retry
/// would run the handler again.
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
            let run_info = RunInfo::decode(fields.get("trailers").unwrap_or_default());
            return Ok(Entry::Unfinished(attempt.with_label(label).with_run_info(run_info)));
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
