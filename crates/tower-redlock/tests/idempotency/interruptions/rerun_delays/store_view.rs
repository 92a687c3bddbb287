//! A store as an instance with another clock sees it, or as a store without `run_info` keeps it.

use std::sync::Arc;

use axum::BoxError;
use redlock_core::FencingToken;
use tower_redlock::records::{
    Attempt, Entry, Existing, Record, RecordId, RecordStore, RunInfo, WriteResult,
};

pub(super) struct StoreView<T> {
    store: Arc<T>,
    seconds_ahead: i64,
    drops_run_info: bool,
}

impl<T> StoreView<T> {
    /// The store of an instance whose clock is ahead by this many minutes.
    pub(super) fn ahead(store: &Arc<T>, minutes: i64) -> Self {
        Self { store: Arc::clone(store), seconds_ahead: 60 * minutes, drops_run_info: false }
    }

    pub(super) fn without_run_info(store: &Arc<T>) -> Self {
        Self { drops_run_info: true, ..Self::ahead(store, 0) }
    }
}

fn shifted(mut attempt: Attempt, seconds: i64) -> Attempt {
    attempt.started_at = attempt.started_at.saturating_add_signed(seconds);
    attempt.with_latest_at(attempt.latest_at.map(|time| time.saturating_add_signed(seconds)))
}

impl<T: RecordStore> RecordStore for StoreView<T> {
    async fn find(&self, id: &RecordId) -> Result<Option<Entry>, BoxError> {
        let mut found = self.store.find(id).await?;
        if let Some(Entry::Unfinished(attempt)) = &mut found {
            *attempt = shifted(*attempt, -self.seconds_ahead);
        }
        Ok(found)
    }

    async fn begin(
        &self,
        id: &RecordId,
        mut attempt: Attempt,
        existing: Existing,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        if self.drops_run_info {
            attempt.run_info = RunInfo::default();
        }
        self.store.begin(id, shifted(attempt, self.seconds_ahead), existing, token).await
    }

    async fn save(
        &self,
        id: &RecordId,
        record: Record,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        self.store.save(id, record, token).await
    }

    async fn abort(
        &self,
        id: &RecordId,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        self.store.abort(id, token).await
    }

    async fn unfinished(&self, limit: usize) -> Result<Vec<(RecordId, Attempt)>, BoxError> {
        let listed = self.store.unfinished(limit).await?.into_iter();
        Ok(listed.map(|(id, attempt)| (id, shifted(attempt, -self.seconds_ahead))).collect())
    }

    fn inherit_key_prefix(&self, prefix: &[u8]) {
        self.store.inherit_key_prefix(prefix);
    }
}
