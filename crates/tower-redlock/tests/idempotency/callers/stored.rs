//! The entries that version 0.2 stored for a request without a caller. Their ids and fingerprints
//! are computed here a second time, so that a change of the product's copy fails the tests.

use http::{HeaderMap, StatusCode};
use sha2::{Digest, Sha256};
use tower_redlock::records::{Attempt, Existing, Fingerprint, Record, RecordId, RecordStore};

/// The start time that marks an attempt as an alias.
const ALIAS_START: u64 = 253_402_300_799;

/// A `POST /` that began on an instance without `caller`.
#[derive(Clone)]
pub(crate) struct Earlier {
    key: String,
    id: [u8; 32],
    fingerprint: [u8; 32],
    alias: Option<RecordId>,
    headers: HeaderMap,
}

impl Earlier {
    /// A request with neither `Authorization` nor `X-Api-Key`, and without a body.
    pub(crate) fn new(key: &str) -> Self {
        Self {
            key: key.to_owned(),
            id: id_of(hash([&b"credentials"[..]]), key),
            fingerprint: [0; 32],
            alias: None,
            headers: HeaderMap::new(),
        }
        .with_body("")
    }

    pub(crate) fn with_body(self, body: &str) -> Self {
        Self { fingerprint: hash([&b"request"[..], b"POST", b"/", b"", body.as_bytes()]), ..self }
    }

    /// Adds a header. Only two headers are a part of the id.
    pub(crate) fn with(self, name: &str, value: impl AsRef<[u8]>) -> Self {
        let caller = match name {
            "authorization" => hash([&b"credentials"[..], value.as_ref()]),
            "x-api-key" => hash([&b"API key"[..], &hash([value.as_ref()])]),
            _ => return self,
        };
        Self { id: id_of(caller, &self.key), ..self }
    }

    /// Hashes other credentials, such as cookies, into the fingerprint. They have to be sorted.
    pub(crate) fn bound_to(self, credentials: &[(&str, &str)]) -> Self {
        let mut fingerprint = hash([&self.fingerprint[..], &hash_pairs(credentials)]);
        fingerprint[..16].copy_from_slice(&self.fingerprint[..16]);
        Self { fingerprint, ..self }
    }

    /// Adds the alias for a token in this header, whose subject has these sorted fields.
    pub(crate) fn with_alias(self, header: &str, subject: &[(&str, &str)]) -> Self {
        let credentials = hash([header.as_bytes(), &hash_pairs(subject)]);
        let alias = id_of(hash([&b"subject"[..], &credentials]), &self.key);
        Self { alias: Some(record_id(alias)), ..self }
    }

    /// Adds a header to the stored response.
    pub(crate) fn with_stored(mut self, name: &'static str, value: &'static str) -> Self {
        self.headers.insert(name, value.parse().unwrap());
        self
    }

    pub(crate) fn id(&self) -> RecordId {
        record_id(self.id)
    }

    pub(crate) fn lock_key(&self) -> String {
        format!("idempotency:{}", self.id())
    }

    /// Stores what a crash in the handler leaves behind.
    pub(crate) async fn interrupt(&self, store: &impl RecordStore) {
        let attempt = Attempt::new(Fingerprint::from_bytes(self.fingerprint), 1, u64::MAX);
        store.begin(&self.id(), attempt, Existing::Keep, None).await.unwrap();
        if let Some(id) = self.alias {
            let alias = Attempt::new(Fingerprint::from_bytes(self.id), ALIAS_START, u64::MAX);
            store.begin(&id, alias, Existing::Replace, None).await.unwrap();
        }
    }

    /// Stores the response `201 paid`.
    pub(crate) async fn finish(&self, store: &impl RecordStore) {
        self.save(store, StatusCode::CREATED).await;
        if let Some(id) = self.alias {
            let target = Fingerprint::from_bytes(self.id);
            let alias =
                Record::new(target, StatusCode::NO_CONTENT, HeaderMap::new(), None, u64::MAX);
            store.save(&id, alias, None).await.unwrap();
        }
    }

    /// Stores a response with the body `paid`, and leaves the alias as it is.
    pub(crate) async fn save(&self, store: &impl RecordStore, status: StatusCode) {
        let fingerprint = Fingerprint::from_bytes(self.fingerprint);
        let body = Some("paid".into());
        let record = Record::new(fingerprint, status, self.headers.clone(), body, u64::MAX);
        store.save(&self.id(), record, None).await.unwrap();
    }
}

/// Returns the id that `POST /` with this key has with this named caller.
pub(crate) fn own_id(caller: &str, key: &str) -> RecordId {
    record_id(id_of(hash([&b"tenant"[..], caller.as_bytes()]), key))
}

fn id_of(caller: [u8; 32], key: &str) -> [u8; 32] {
    hash([&b"record"[..], b"", &caller, b"POST", b"/", key.as_bytes()])
}

fn record_id(bytes: [u8; 32]) -> RecordId {
    base16ct::lower::encode_str(&bytes, &mut [0; 64]).unwrap().parse().unwrap()
}

fn hash_pairs(pairs: &[(&str, &str)]) -> [u8; 32] {
    hash(pairs.iter().flat_map(|(name, value)| [name.as_bytes(), value.as_bytes()]))
}

pub(super) fn hash<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> [u8; 32] {
    let with_length = |part: &[u8]| [&(part.len() as u64).to_be_bytes()[..], part].concat();
    Sha256::digest(parts.into_iter().flat_map(with_length).collect::<Vec<u8>>()).into()
}
