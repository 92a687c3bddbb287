//! The in-progress record.

use std::fmt;
use std::time::Duration;

use super::clock::unix_now;
use super::fingerprint::Fingerprint;
use super::id::RecordId;
use super::label::Label;
use super::run_info::RunInfo;

/// The minimum time for which an in-progress record is stored. It is longer than the default
/// `keep_for` of 24 hours, because a client may retry after a weekend, and an operator needs time
/// to find out the outcome of an interrupted request.
pub(crate) const KEEP_UNFINISHED: Duration = Duration::from_hours(30 * 24);

/// An in-progress record: it shows that a request has begun, and that no response is stored yet.
///
/// The request is either still running, or it was interrupted and its outcome is unknown.
#[derive(Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Attempt {
    /// The fingerprint of the request.
    pub fingerprint: Fingerprint,
    /// The time at which the request began, in seconds since the Unix epoch. If retries have run
    /// the handler again, this remains the start of the first run whose outcome is unknown.
    pub started_at: u64,
    /// The time at which the latest run of the handler began, in seconds since the Unix epoch.
    ///
    /// It is `None` if the process that wrote the record, or the store, does not keep this time.
    /// [`Recovery::lock`](crate::idempotency::Recovery::lock) then fills the field with an upper
    /// bound: the latest time at which that run can have begun.
    ///
    /// Once the end of an interrupted run is stored, this is the time of that end.
    pub latest_at: Option<u64>,
    /// The expiry in seconds since the Unix epoch. It can be `u64::MAX`, so a store has to
    /// [clamp it](super::RecordStore#large-expiries).
    pub expires_at: u64,
    /// A text that tells an operator which work this record belongs to. A store may ignore this
    /// field.
    pub label: Label,
    /// Further facts about the latest run. A store has to [keep this
    /// field](super::RecordStore::begin).
    pub run_info: RunInfo,
    /// The seconds by which `MemoryRecords` has moved `started_at` back, to follow a paused clock.
    pub(crate) backdated_by: u64,
}

impl Attempt {
    /// Creates an in-progress record without [`latest_at`](Self::latest_at), and with an empty
    /// label and an empty [`run_info`](Self::run_info).
    #[must_use]
    pub fn new(fingerprint: Fingerprint, started_at: u64, expires_at: u64) -> Self {
        Self {
            fingerprint,
            started_at,
            latest_at: None,
            expires_at,
            label: Label::default(),
            run_info: RunInfo::default(),
            backdated_by: 0,
        }
    }

    /// Creates the in-progress record of a run that begins now. If the run repeats the interrupted
    /// run `earlier`, the record keeps the start of the first run, and counts on.
    pub(crate) fn of_new_run(
        fingerprint: Fingerprint,
        earlier: Option<&Self>,
        expires_at: u64,
    ) -> Self {
        let now = unix_now();
        let mut attempt = Self::new(fingerprint, now, expires_at).with_latest_at(Some(now));
        attempt.run_info.number = Some(1);
        if let Some(earlier) = earlier {
            attempt.started_at = earlier.started_at;
            attempt.backdated_by = earlier.backdated_by;
            attempt.run_info.number = Some(earlier.run_info.next_number());
        }
        attempt
    }

    /// Sets [`latest_at`](Self::latest_at).
    #[must_use]
    pub fn with_latest_at(self, latest_at: Option<u64>) -> Self {
        Self { latest_at, ..self }
    }

    /// Sets the [`label`](Self::label).
    #[must_use]
    pub fn with_label(self, label: Label) -> Self {
        Self { label, ..self }
    }

    /// Sets [`run_info`](Self::run_info).
    #[must_use]
    pub fn with_run_info(self, run_info: RunInfo) -> Self {
        Self { run_info, ..self }
    }

    /// Returns the id of the request that this record points to, if it is an alias. Returns `None`
    /// for an ordinary in-progress record.
    ///
    /// An alias is a [second record](crate::IdempotencyLayer#second-records) of a request, stored
    /// under another id so that a retry finds the original request. It stands for no work of its
    /// own, so it needs no recovery.
    #[must_use]
    pub fn alias_of(&self) -> Option<RecordId> {
        // An alias is marked by this start time, the end of the year 9999. Stores list the oldest
        // in-progress records first, so aliases come last.
        const ALIAS_START: u64 = 253_402_300_799;
        (self.started_at == ALIAS_START).then(|| RecordId::from_alias(self.fingerprint))
    }

    /// Returns the time since [`latest_at`](Self::latest_at), in whole seconds. Without that field,
    /// the exact time is unknown, so this method returns a lower bound, which may be zero.
    ///
    /// ```
    /// # use std::time::{Duration, SystemTime};
    /// # use tower_redlock::records::{Attempt, Fingerprint};
    /// # let now = SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
    /// # let fingerprint = Fingerprint::from_bytes([0; 32]);
    /// let attempt = Attempt::new(fingerprint, now - 3600, u64::MAX);
    /// assert!(attempt.with_latest_at(Some(now - 600)).idle_for() >= Duration::from_secs(600));
    /// assert_eq!(attempt.idle_for(), Duration::ZERO); // a retry may have begun a moment ago
    /// # Ok::<(), std::time::SystemTimeError>(())
    /// ```
    #[must_use]
    pub fn idle_for(&self) -> Duration {
        Duration::from_secs(unix_now().saturating_sub(self.idle_since()))
    }

    /// Returns `latest_at`, or an upper bound for the start of the latest run if it is not stored.
    pub(crate) fn idle_since(&self) -> u64 {
        // Each run sets the expiry at least `KEEP_UNFINISHED` after its own start, in all versions
        // of this crate. So no run began later than `by_expiry`.
        let by_expiry = self.expires_at.saturating_sub(KEEP_UNFINISHED.as_secs());
        let bound = by_expiry.min(unix_now());
        self.latest_at.unwrap_or(bound).max(self.started_at)
    }
}

impl fmt::Debug for Attempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Attempt")
            .field("started_at", &self.started_at)
            .field("latest_at", &self.latest_at)
            .field("expires_at", &self.expires_at)
            .field("run_info", &self.run_info)
            .finish_non_exhaustive()
    }
}
