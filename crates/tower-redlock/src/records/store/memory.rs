//! The store in the memory of this process.

use std::any::TypeId;
use std::collections::{BTreeSet, HashMap};
use std::error::Error;
use std::fmt;
use std::sync::{Arc, Once};

use http::HeaderMap;
use parking_lot::Mutex;
use redlock_core::FencingToken;
use tokio::time::Instant;

use super::record::Record;
use super::{Begun, Entry, Existing, RecordStore, WriteResult};
use crate::BoxError;
use crate::records::attempt::Attempt;
use crate::records::clock::unix_now;
use crate::records::id::RecordId;

/// A store that keeps its records in the memory of this process, for tests.
///
/// The records are lost when the process ends, so after a restart the retry of an earlier request
/// runs the handler again. In production, use `SqlRecords` or `RedisRecords`, even for a single
/// instance.
///
/// | limit | default |
/// |---|---|
/// | [`max_records`](Self::max_records) | 10,000 records |
/// | [`max_bytes`](Self::max_bytes) | 64 MiB of headers and bodies |
///
/// When the store is full, new requests get a 503 until records expire. The record of a failed
/// request expires only after 30 days, unless a [recovery](crate::idempotency::Recovery) aborts it.
/// The store never evicts a record, because a retry would then run the handler again. A request
/// that is already running still stores its response, even if that exceeds a limit.
///
/// Clones share their records, so several layers can use one store.
///
/// In-progress records age by tokio's clock. So in a test with paused time, a `sleep` lets the delay
/// of `rerun_after` or the `min_age` of a recovery task pass. Records expire by the wall clock.
///
/// ```
/// use tower_redlock::idempotency::IdempotencyLayer;
/// use tower_redlock::records::MemoryRecords;
/// use tower_redlock::Redlock;
///
/// let records = MemoryRecords::new().max_records(1_000).max_bytes(8 * 1024 * 1024);
/// # fn user(_: &http::request::Parts) -> &'static str { "alice" }
/// IdempotencyLayer::new(Redlock::in_memory(), records).caller(user);
/// ```
#[derive(Clone)]
pub struct MemoryRecords {
    max_records: usize,
    max_bytes: usize,
    records: Arc<Mutex<Records>>,
}

#[derive(Default)]
struct Records {
    by_id: HashMap<RecordId, StoredEntry>,
    by_expiry: BTreeSet<(u64, RecordId)>,
    cost: usize,
}

struct StoredEntry {
    entry: Entry,
    token: Option<FencingToken>,
    cost: usize,
    /// When the entry was written, by tokio's clock and as a Unix time.
    written_at: (Instant, u64),
}

/// The error for a new request in a full store.
#[derive(Debug)]
struct Full {
    max_records: usize,
    max_bytes: usize,
}

/// The approximate size of a record without its headers and body.
const OVERHEAD: usize = 512;

impl MemoryRecords {
    /// Warns once if `T` is `MemoryRecords`. Call this function if the locks are on real servers.
    /// The service then probably runs in production with several instances, which can't share
    /// records in memory.
    pub(crate) fn warn_if_used_as<T: 'static>() {
        static WARNED: Once = Once::new();
        if [TypeId::of::<Self>(), TypeId::of::<Arc<Self>>()].contains(&TypeId::of::<T>()) {
            WARNED.call_once(|| {
                tracing::warn!(
                    "`MemoryRecords` forgets all requests when this process ends, and does not \
                     share them with other instances, so retries can be handled again: use \
                     `SqlRecords` or `RedisRecords` in production"
                );
            });
        }
    }

    /// Creates a store for up to 10,000 records and 64 MiB.
    #[must_use]
    pub fn new() -> Self {
        Self { max_records: 10_000, max_bytes: 64 * 1024 * 1024, records: Arc::default() }
    }

    /// Limits the number of records. The minimum is 1. Default: 10,000.
    #[must_use]
    pub fn max_records(self, records: usize) -> Self {
        Self { max_records: records.max(1), ..self }
    }

    /// Limits the total size of the records in bytes, counting 512 bytes of overhead for each
    /// record. The minimum is 512. Default: 64 MiB.
    ///
    /// If a single response exceeds the whole limit, only its status is stored, and retries of the
    /// request get a 410. The retry of an HTTP webhook gets the stored status instead.
    #[must_use]
    pub fn max_bytes(self, bytes: usize) -> Self {
        // The upper bound keeps the sum of the records' sizes from overflowing, even after each
        // size is rounded up to `min_cost`.
        Self { max_bytes: bytes.clamp(OVERHEAD, usize::MAX / 4), ..self }
    }

    /// The minimum number of bytes that a record is charged: about `max_bytes / max_records`.
    ///
    /// This lets one limit on the total size enforce both `max_bytes` and `max_records`. For
    /// example, with 1,000,000 bytes and 100 records, each record counts as at least 10,000 bytes,
    /// so 100 records fill the store however small they are.
    fn min_cost(&self) -> usize {
        self.max_bytes.div_ceil(self.reachable_records())
    }

    fn max_cost(&self) -> usize {
        self.min_cost().saturating_mul(self.reachable_records())
    }

    /// The maximum number of records: `max_records`, or fewer if their [`OVERHEAD`] alone would
    /// exceed `max_bytes`.
    fn reachable_records(&self) -> usize {
        self.max_records.min(self.max_bytes / OVERHEAD).max(1)
    }

    fn check_room(&self, records: &Records) -> Result<(), Full> {
        if records.cost >= self.max_cost() {
            return Err(Full { max_records: self.max_records, max_bytes: self.max_bytes });
        }
        Ok(())
    }
}

impl Default for MemoryRecords {
    fn default() -> Self {
        Self::new()
    }
}

impl RecordStore for MemoryRecords {
    async fn find(&self, id: &RecordId) -> Result<Option<Entry>, BoxError> {
        let mut records = self.records.lock();
        records.remove_expired();
        if let Some(stored) = records.by_id.get(id) {
            return Ok(Some(stored.read()));
        }
        // If the store is full, fail already in this lookup. With `safe_to_repeat` no
        // in-progress record is written, so this is the last chance to reject the request before
        // its handler runs.
        self.check_room(&records)?;
        Ok(None)
    }

    async fn begin(
        &self,
        id: &RecordId,
        attempt: Attempt,
        existing: Existing,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        Ok(written(&self.write(id, Entry::Unfinished(attempt), existing, token)?))
    }

    async fn find_or_begin(
        &self,
        id: &RecordId,
        attempt: Attempt,
        token: Option<FencingToken>,
    ) -> Result<Begun, BoxError> {
        Ok(self.write(id, Entry::Unfinished(attempt), Existing::Keep, token)?)
    }

    async fn save(
        &self,
        id: &RecordId,
        record: Record,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        let mut record = record.compact();
        if size(&record) > self.max_bytes {
            // Keep only the status. That is enough to keep a retry from running the handler again.
            record.body = None;
            record.headers = HeaderMap::new();
            record.trailers = HeaderMap::new();
        }
        Ok(written(&self.write(id, Entry::Finished(record), Existing::Replace, token)?))
    }

    async fn abort(
        &self,
        id: &RecordId,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        let mut records = self.records.lock();
        let stored = records.by_id.get(id).filter(|stored| stored.token == token);
        if !stored.is_some_and(StoredEntry::is_unfinished) {
            return Ok(WriteResult::Superseded);
        }
        records.remove(id);
        Ok(WriteResult::Stored)
    }

    async fn unfinished(&self, limit: usize) -> Result<Vec<(RecordId, Attempt)>, BoxError> {
        let records = self.records.lock();
        let attempts = records.by_id.iter().filter_map(|(id, stored)| match stored.entry {
            Entry::Unfinished(attempt) if !stored.entry.has_expired() => {
                Some((*id, stored.aged(attempt)))
            }
            _ => None,
        });
        let mut attempts: Vec<_> = attempts.collect();
        drop(records);
        attempts.sort_unstable_by_key(|(id, attempt)| (attempt.started_at, *id));
        attempts.truncate(limit);
        Ok(attempts)
    }
}

impl MemoryRecords {
    /// Writes an entry, or returns the existing entry if it must not be replaced. A completed
    /// record is never replaced. An in-progress record is replaced only if `attempts` is `Replace`
    /// and its fencing token is not larger than `token`.
    fn write(
        &self,
        id: &RecordId,
        entry: Entry,
        attempts: Existing,
        token: Option<FencingToken>,
    ) -> Result<Begun, Full> {
        let size = match &entry {
            Entry::Finished(record) => size(record),
            Entry::Unfinished(_) => OVERHEAD,
        };
        let cost = size.max(self.min_cost());
        let mut records = self.records.lock();
        records.remove_expired();
        let existing = records.by_id.get(id);
        let may_replace = |stored: &StoredEntry| {
            stored.is_unfinished() && attempts == Existing::Replace && stored.token <= token
        };
        if let Some(kept) = existing.filter(|stored| !may_replace(stored)) {
            return Ok(Begun::Found(kept.read()));
        }
        // Only a new in-progress record needs room. A response is stored even in a full store,
        // because its work is already done.
        if existing.is_none() && matches!(entry, Entry::Unfinished(_)) {
            self.check_room(&records)?;
        }
        records.remove(id);
        let written_at = (Instant::now(), unix_now());
        records.insert(*id, StoredEntry { entry, token, cost, written_at });
        Ok(Begun::Stored)
    }
}

/// Returns whether this is the error of a full store, which has written nothing.
pub(crate) fn is_refused(error: &BoxError) -> bool {
    error.is::<Full>()
}

fn written(begun: &Begun) -> WriteResult {
    if matches!(begun, Begun::Stored) { WriteResult::Stored } else { WriteResult::Superseded }
}

impl StoredEntry {
    fn read(&self) -> Entry {
        match &self.entry {
            Entry::Unfinished(attempt) => Entry::Unfinished(self.aged(*attempt)),
            finished => finished.clone(),
        }
    }

    /// Moves the times of `attempt` back by the time for which tokio's clock has run ahead of the
    /// wall clock since the write. Unless tokio's clock is paused, that is zero.
    fn aged(&self, mut attempt: Attempt) -> Attempt {
        // The `started_at` of an alias is a marker, and not a time.
        if attempt.alias_of().is_some() {
            return attempt;
        }
        let (instant, unix_time) = self.written_at;
        let by_tokio = instant.elapsed().as_secs();
        let lead = by_tokio.saturating_sub(unix_now().saturating_sub(unix_time));
        attempt.started_at = attempt.started_at.saturating_sub(lead);
        attempt.latest_at = attempt.latest_at.map(|time| time.saturating_sub(lead));
        attempt.backdated_by = attempt.backdated_by.saturating_add(lead);
        attempt
    }

    fn is_unfinished(&self) -> bool {
        matches!(self.entry, Entry::Unfinished(_))
    }
}

impl Records {
    fn insert(&mut self, id: RecordId, stored: StoredEntry) {
        self.by_expiry.insert((stored.entry.expires_at(), id));
        self.cost += stored.cost;
        self.by_id.insert(id, stored);
    }

    fn remove(&mut self, id: &RecordId) {
        let Some(stored) = self.by_id.remove(id) else { return };
        self.by_expiry.remove(&(stored.entry.expires_at(), *id));
        self.cost -= stored.cost;
    }

    fn remove_expired(&mut self) {
        while let Some((_, id)) = self.by_expiry.first().copied()
            && self.by_id.get(&id).is_none_or(|stored| stored.entry.has_expired())
        {
            self.by_expiry.pop_first();
            self.remove(&id);
        }
    }
}

fn size(record: &Record) -> usize {
    OVERHEAD + record.content_size()
}

impl fmt::Debug for MemoryRecords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let records = self.records.lock();
        f.debug_struct("MemoryRecords")
            .field("max_records", &self.max_records)
            .field("max_bytes", &self.max_bytes)
            .field("len", &records.by_id.len())
            .finish_non_exhaustive()
    }
}

impl fmt::Display for Full {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { max_records, max_bytes } = self;
        write!(
            f,
            "`MemoryRecords` is full, so it refuses new requests: raise its `max_records` \
             ({max_records}) and `max_bytes` ({max_bytes})"
        )
    }
}

impl Error for Full {}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http::{HeaderValue, StatusCode};

    use super::*;
    use crate::records::clock::unix_seconds;
    use crate::records::fingerprint::Fingerprint;

    fn id(number: u8) -> RecordId {
        RecordId::from_bytes([number; 32])
    }

    fn record(body: impl Into<Bytes>, expires_at: u64) -> Record {
        let fingerprint = Fingerprint::from_bytes([0; 32]);
        let headers = [(http::header::LOCATION, HeaderValue::from_static("/7"))];
        let headers = headers.into_iter().collect();
        Record::new(fingerprint, StatusCode::OK, headers, Some(body.into()), expires_at)
    }

    fn later() -> u64 {
        unix_seconds(std::time::Duration::from_hours(1))
    }

    async fn save(records: &MemoryRecords, number: u8, record: Record) {
        let saved = records.save(&id(number), record, None).await.unwrap();
        assert_eq!(saved, WriteResult::Stored);
    }

    async fn finished(records: &MemoryRecords, number: u8) -> Record {
        match records.find(&id(number)).await.unwrap() {
            Some(Entry::Finished(record)) => record,
            found => panic!("{found:?}"),
        }
    }

    #[tokio::test]
    async fn the_limit_in_bytes_holds_for_any_limit_in_records() {
        for (max_records, expected) in [(1, 1), (3, 3), (2_000, 10), (usize::MAX, 10)] {
            let records = MemoryRecords::new().max_bytes(1_000_000).max_records(max_records);

            let mut stored = 0;
            while records.find(&id(stored)).await.is_ok() {
                save(&records, stored, record(vec![0; 100_000], later())).await;
                stored += 1;
            }

            assert_eq!(stored, expected, "{max_records}");
        }
    }

    #[tokio::test]
    async fn a_full_store_replaces_an_attempt_and_refuses_a_new_one() {
        let records = MemoryRecords::new().max_records(1);
        let attempt = Attempt::new(Fingerprint::from_bytes([0; 32]), 0, later());
        let begin =
            async |number| records.begin(&id(number), attempt, Existing::Replace, None).await;
        begin(0).await.unwrap();

        assert_eq!(begin(0).await.unwrap(), WriteResult::Stored);
        assert!(is_refused(&begin(1).await.unwrap_err()));
    }

    #[tokio::test]
    async fn a_record_that_exceeds_the_limit_alone_keeps_only_its_status() {
        let records = MemoryRecords::new().max_bytes(10_000);

        save(&records, 0, record(vec![0; 10_000], later())).await;
        let found = finished(&records, 0).await;

        assert_eq!(found.status, StatusCode::OK);
        assert_eq!(found.body, None);
        assert!(found.headers.is_empty());
        assert!(records.find(&id(1)).await.is_ok(), "it leaves room for others");
    }

    #[tokio::test]
    async fn a_record_copies_its_body_out_of_a_larger_buffer() {
        let records = MemoryRecords::new();
        let buffer = Bytes::from(vec![7; 1_000_000]);
        save(&records, 0, record(buffer.slice(..3), later())).await;
        assert!(buffer.is_unique());
        let found = finished(&records, 0).await;
        assert_eq!(found.body.unwrap(), [7; 3].as_slice());
    }

    #[tokio::test]
    async fn the_total_cost_is_the_sum_of_all_records_after_random_writes() {
        let records = MemoryRecords::new().max_records(20).max_bytes(20_000);
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..2_000 {
            let id = id(random.u8(..30));
            let expires_at = if random.bool() { 0 } else { later() };
            let token = Some(FencingToken::new(random.u64(..3)));
            let record = record(vec![0; random.usize(..3_000)], expires_at);
            let attempt = Attempt::new(record.fingerprint, 0, expires_at);

            let _stored_or_refused = match random.u8(..10) {
                0 => records.save(&id, record, token).await,
                1..5 => records.begin(&id, attempt, Existing::Replace, token).await,
                _ => records.abort(&id, token).await,
            };

            let kept = records.records.lock();
            assert_eq!(kept.by_id.values().map(|entry| entry.cost).sum::<usize>(), kept.cost);
            assert_eq!(kept.by_expiry.len(), kept.by_id.len());
        }
    }
}
