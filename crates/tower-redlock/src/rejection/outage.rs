//! Tracks outages of the lock service and of stores, and the overload of stores, as seen by the
//! requests of one layer. Also remembers when the layer has logged its other failures.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::StatusCode;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::kind::RejectionKind;
use crate::last_warning::LastWarning;

/// A successful request ends an outage only if no request has been refused for this long. A shorter
/// gap does not end the outage, because a server may flap, or only one of several groups may be
/// down.
const QUIET_PERIOD: Duration = Duration::from_secs(5);

/// A request that is affected this long after the previous one begins a new outage or overload. A
/// quiet service may have had no successful request in between, which would have ended the earlier
/// one.
const NEW_PERIOD_AFTER: Duration = Duration::from_secs(60);

/// The outages, overloads and other failures that the requests of a layer have met. Clones share
/// the state.
#[derive(Clone, Default)]
pub(crate) struct Incidents(Arc<Periods>);

/// Outage and overload are tracked separately, because one often follows the other, and each of
/// them needs its own warning.
#[derive(Default)]
struct Periods {
    outage: Period,
    overload: Period,
    /// When each other failure was last logged. The key has no text, so that clients can't make the
    /// map grow without bounds.
    failures: Mutex<HashMap<(RejectionKind, StatusCode), LastWarning>>,
}

#[derive(Default)]
struct Period {
    /// Whether the outage or overload is in progress. While it is not, this flag lets successful
    /// requests skip the mutex `affected`.
    is_on: AtomicBool,
    affected: Mutex<Option<Affected>>,
}

/// The requests that an outage has affected.
struct Affected {
    kind: RejectionKind,
    name: &'static str,
    first: Instant,
    last: Instant,
    requests: u64,
}

impl Incidents {
    /// Returns whether there is an outage.
    pub(crate) fn has_outage(&self) -> bool {
        self.0.outage.is_on.load(Ordering::Relaxed)
    }

    /// Counts a request that an outage affects. Returns whether the outage begins with it.
    pub(crate) fn outage_affects(&self, kind: RejectionKind, name: &'static str) -> bool {
        self.0.outage.affects(kind, name)
    }

    /// Counts a request that is refused because of overload. Returns whether the overload begins
    /// with it.
    pub(crate) fn overload_affects(&self, kind: RejectionKind, name: &'static str) -> bool {
        self.0.overload.affects(kind, name)
    }

    /// Returns whether to log a failure that is no outage above the level DEBUG.
    pub(super) fn is_failure_due(&self, kind: RejectionKind, status: StatusCode) -> bool {
        let mut failures = self.0.failures.lock();
        failures.entry((kind, status)).or_default().is_due()
    }

    /// Reports a success, which may end an outage or overload. The end is one event in the log,
    /// with the number of affected requests.
    pub(crate) fn succeeded(&self) {
        for (period, what) in [(&self.0.outage, "outage"), (&self.0.overload, "overload")] {
            if let Some(ended) = period.end_if_quiet() {
                ended.log(what);
            }
        }
    }
}

impl Period {
    fn affects(&self, kind: RejectionKind, name: &'static str) -> bool {
        let now = Instant::now();
        let mut affected = self.affected.lock();
        // No end is logged for the earlier period, because no request has shown that it has ended.
        affected.take_if(|earlier| now - earlier.last >= NEW_PERIOD_AFTER);
        let begins = affected.is_none();
        let period =
            affected.get_or_insert(Affected { kind, name, first: now, last: now, requests: 0 });
        period.last = now;
        period.requests += 1;
        self.is_on.store(true, Ordering::Relaxed);
        begins
    }

    fn end_if_quiet(&self) -> Option<Affected> {
        if !self.is_on.load(Ordering::Relaxed) {
            return None;
        }
        let mut affected = self.affected.lock();
        let ended = affected.take_if(|affected| affected.last.elapsed() >= QUIET_PERIOD)?;
        self.is_on.store(false, Ordering::Relaxed);
        Some(ended)
    }
}

impl Affected {
    fn log(&self, what: &str) {
        let name = Some(self.name).filter(|name| !name.is_empty());
        // The duration is the time from the first affected request to the last, so it is unknown if
        // there was only one.
        let lasted = (self.requests > 1).then(|| tracing::field::debug(self.last - self.first));
        tracing::info!(
            name,
            kind = ?self.kind,
            requests = self.requests,
            lasted,
            "the {what} is over"
        );
    }
}
