//! Tracks the outages and overloads that the requests of one layer run into, so that the layer logs
//! only their beginning and end, and not each affected request. An *outage* means that the lock
//! servers or a store are unavailable. An *overload* means that too many requests wait for a store.
//! This module also rate-limits the log of the layer's other failures.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::StatusCode;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::kind::RejectionKind;
use crate::last_warning::LastWarning;

/// A successful request ends an outage or overload only if no request has been affected for this
/// long. One success alone is not enough, because a server may flap, or only one of several server
/// groups may be down.
const QUIET_PERIOD: Duration = Duration::from_secs(5);

/// If no request has been affected for this long, the next affected request begins a new outage or
/// overload, and is logged as a warning. This matters for a service with little traffic, where no
/// successful request may have come along to end the earlier outage.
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
    /// When a failure other than an outage or overload was last logged, for each kind and status.
    /// The key does not include the message, because clients could then make the map grow without
    /// bounds.
    failures: Mutex<HashMap<(RejectionKind, StatusCode), LastWarning>>,
}

#[derive(Default)]
struct Period {
    /// True while the outage or overload lasts. Successful requests check this flag first, so that
    /// they normally don't have to lock the mutex `affected`.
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
    /// Returns `true` if an outage has begun, and no successful request has ended it yet.
    pub(crate) fn has_outage(&self) -> bool {
        self.0.outage.is_on.load(Ordering::Relaxed)
    }

    /// Counts a request that is affected by an outage. Returns `true` if it is the first one, so
    /// that the caller should log the beginning of the outage. `name` is the name of the layer.
    pub(crate) fn outage_affects(&self, kind: RejectionKind, name: &'static str) -> bool {
        self.0.outage.affects(kind, name)
    }

    /// Like [`outage_affects`](Self::outage_affects), for a request that is rejected because a
    /// store is overloaded.
    pub(crate) fn overload_affects(&self, kind: RejectionKind, name: &'static str) -> bool {
        self.0.overload.affects(kind, name)
    }

    /// Rate-limits the log of failures other than outages. Returns `true` at most once a minute for
    /// each kind and status. If it returns `false`, the caller logs at the level DEBUG.
    pub(super) fn is_failure_due(&self, kind: RejectionKind, status: StatusCode) -> bool {
        let mut failures = self.0.failures.lock();
        failures.entry((kind, status)).or_default().is_due()
    }

    /// Notes a successful request. If an outage or overload has affected no request for
    /// [`QUIET_PERIOD`], this ends it, and logs one event with the number of affected requests.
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
        // Forget an earlier outage or overload that has affected no request for a long time. Its
        // end is not logged, because no successful request has shown that it ended.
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
