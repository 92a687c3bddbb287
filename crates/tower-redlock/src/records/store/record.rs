//! The stored response of a request.

use std::fmt;

use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, DATE, PROXY_AUTHENTICATE};
use http::header::{TE, TRANSFER_ENCODING, UPGRADE};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};

use crate::records::call::{ENDED, MEDIA_TYPE};
use crate::records::clock::unix_now;
use crate::records::fingerprint::Fingerprint;
use crate::records::run_info::InputHash;

/// Headers that describe one message or connection (RFC 9110, section 7.6.1), and would be wrong in
/// a replay.
static NOT_REPLAYED: [HeaderName; 9] = [
    CONNECTION,
    CONTENT_LENGTH,
    DATE,
    PROXY_AUTHENTICATE,
    TE,
    TRANSFER_ENCODING,
    UPGRADE,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
];

/// A completed record: the stored response of a request, which is replayed to its retries.
#[derive(Clone)]
#[non_exhaustive]
pub struct Record {
    /// The fingerprint of the request.
    pub fingerprint: Fingerprint,
    /// The status of the response.
    pub status: StatusCode,
    /// The headers of the response, except credentials and headers that belong to a connection.
    pub headers: HeaderMap,
    /// The body of the response, or `None` if it was not stored because it was too large, arrived
    /// too slowly or ended with an error. A retry then gets a 410. The retry of an HTTP webhook
    /// gets the stored status with an empty body instead.
    pub body: Option<Bytes>,
    /// The trailers of the response.
    pub trailers: HeaderMap,
    /// The expiry in seconds since the Unix epoch. It can be `u64::MAX`, so a store has to
    /// [clamp it](super::RecordStore#large-expiries).
    pub expires_at: u64,
}

impl Record {
    /// Creates a record. Headers that describe a single connection or message, such as
    /// `Connection`, `Content-Length` and `Date`, are removed.
    #[must_use]
    pub fn new(
        fingerprint: Fingerprint,
        status: StatusCode,
        headers: HeaderMap,
        body: Option<Bytes>,
        expires_at: u64,
    ) -> Self {
        let headers = replayable(headers);
        let trailers = HeaderMap::new();
        Self { fingerprint, status, headers, body, trailers, expires_at }
    }

    /// Sets the trailers. Default: none.
    #[must_use]
    pub fn with_trailers(self, trailers: HeaderMap) -> Self {
        Self { trailers: replayable(trailers), ..self }
    }

    /// Creates the completed record of a call of `Once`. If `json` is `None`, the record has no
    /// value, and only says that the work was done.
    pub(crate) fn of_call(json: Option<Bytes>, expires_at: u64) -> Self {
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_TYPE, MEDIA_TYPE);
        Self::new(ENDED, StatusCode::OK, headers, json, expires_at)
    }

    /// Adds the input of a call. It is a trailer and not a header, so that both fields stay within
    /// the 64 bytes up to which Redis stores a hash compactly.
    pub(crate) fn with_input(mut self, input: Option<InputHash>) -> Self {
        if let Some(input) = input {
            input.add_to_trailers(&mut self.trailers);
        }
        self
    }

    /// Returns whether the record has expired.
    #[must_use]
    pub fn has_expired(&self) -> bool {
        self.expires_at <= unix_now()
    }

    /// Returns whether this record, as read from a store, equals `other`. Both expiries are capped
    /// at `i64::MAX` for the comparison, because a SQL store caps the expiry when it writes a
    /// record.
    pub(crate) fn is_copy_of(&self, other: &Self) -> bool {
        let expires_at = |record: &Self| i64::try_from(record.expires_at).unwrap_or(i64::MAX);
        self.fingerprint == other.fingerprint
            && self.status == other.status
            && self.headers == other.headers
            && self.body == other.body
            && self.trailers == other.trailers
            && expires_at(self) == expires_at(other)
    }

    /// Copies the body and the header values into allocations of their own. They may be slices of a
    /// connection's buffer, and keeping such a slice would keep the whole buffer alive.
    pub(crate) fn compact(mut self) -> Self {
        self.body = self.body.map(|body| Bytes::copy_from_slice(&body));
        for value in self.headers.values_mut().chain(self.trailers.values_mut()) {
            if let Ok(mut copied) = HeaderValue::from_bytes(value.as_bytes()) {
                copied.set_sensitive(value.is_sensitive());
                *value = copied;
            }
        }
        self
    }

    /// Returns about how many bytes the headers, the body and the trailers take in memory, once the
    /// record is [compact](Self::compact).
    pub(crate) fn content_size(&self) -> usize {
        let fields = self.headers.iter().chain(&self.trailers);
        let fields: usize =
            fields.map(|(name, value)| name.as_str().len() + value.len() + 64).sum();
        fields + self.body.as_ref().map_or(0, Bytes::len)
    }
}

/// Leaves out the headers and the body, because they may be confidential.
impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Record")
            .field("status", &self.status)
            .field("body_len", &self.body.as_ref().map(Bytes::len))
            .field("expires_at", &self.expires_at)
            .finish_non_exhaustive()
    }
}

fn replayable(mut headers: HeaderMap) -> HeaderMap {
    // Most responses have none of these headers, and comparing names is cheaper than hashing them.
    if !headers.keys().any(|name| NOT_REPLAYED.contains(name)) {
        return headers;
    }
    // `Connection` can name further headers that belong to the connection.
    let lines = headers.get_all(CONNECTION).iter();
    let names = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    let named: Vec<_> =
        names.filter_map(|name| HeaderName::from_bytes(name.trim_ascii()).ok()).collect();
    for name in NOT_REPLAYED.iter().chain(&named) {
        headers.remove(name);
    }
    headers
}
