//! The outcome of a run, and the violations in it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Debug};
use std::ops::Range;
use std::time::Duration;

use redlock_tests::{Acquisition, Event, History, Stamp, TokenVerdict, Verdict};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::charges::Charges;
use super::growth::{self, Sample};
use super::injector::SMALL_RECORD;
use super::locks::LOST_RENEWED;
use super::{Client, Kind, Options, Orphan};

/// The number of violations of each kind that are printed in full.
const SHOWN: usize = 5;

/// How often something happened.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Tally(BTreeMap<String, usize>);

impl Tally {
    pub(crate) fn count(&mut self, what: &str) {
        self.add(what, 1);
    }

    pub(crate) fn add(&mut self, what: &str, times: usize) {
        *self.0.entry(what.to_owned()).or_default() += times;
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        other.0.iter().for_each(|(what, times)| self.add(what, *times));
    }

    pub(crate) fn of(&self, what: &str) -> usize {
        self.0.get(what).copied().unwrap_or_default()
    }

    pub(crate) fn warnings(&self) -> Vec<String> {
        let warning = |what| {
            let times = self.of(what);
            (times > 0).then(|| format!("{times} {what}; keys left behind may have expired unseen"))
        };
        [WAITS_IN_VAIN, LONG_WAITS].into_iter().filter_map(warning).collect()
    }
}

/// The outcome of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The options of the run.
    pub options: Options,
    /// The duration of the run.
    pub seconds: f64,
    /// The seconds until the resharding was finished, if there was one.
    pub resharded: Option<f64>,
    /// The number of injected faults, by kind.
    pub faults: BTreeMap<Kind, u64>,
    /// Faults that had no effect.
    pub ineffective_faults: u64,
    /// Holds and overlaps.
    pub exclusion: Verdict,
    /// The percentage of the run during which new locks were granted, counted in periods of half a
    /// time to live.
    pub available_percent: usize,
    /// The check of the fencing tokens.
    pub tokens: TokenVerdict,
    /// Tokens that report the clock as their basis although no loss explains it.
    pub unexplained: Vec<Acquisition>,
    /// The charges of the web services, or of the queue workers.
    pub charges: Option<Charges>,
    /// The attempts of clients, by outcome.
    pub tally: Tally,
    /// Clients that failed.
    pub clients_failed: usize,
    /// Keys that were left behind.
    pub orphans: Vec<Orphan>,
    /// The number of keys that did not expire.
    pub immortal: usize,
    /// The measurements of each client, and of the servers.
    pub samples: BTreeMap<String, Vec<Sample>>,
    /// The 99th percentile of the time to lock a key, in each quarter of the run.
    pub latencies: [Duration; 4],
}

impl Report {
    /// The violations.
    #[must_use]
    pub fn problems(&self) -> Vec<String> {
        let options = &self.options;
        let tokens = &self.tokens;
        let overlaps = &self.exclusion.overlaps;
        let charges = self.charges.clone().unwrap_or_default();
        let mut problems = charges.violations;
        problems.extend(all("duplicate fencing tokens", &tokens.duplicates));
        problems.extend(all("fencing tokens smaller than an earlier one", &tokens.regressions));
        problems.extend(all("unexplained tokens by the clock", &self.unexplained));
        problems.extend(all("keys left behind", &self.orphans));
        if options.expect_overlaps.is_none() {
            problems.extend(all("holds that overlap an earlier one of the same key", overlaps));
        }
        let lost = if options.keeps_leases() { self.tally.of(LOST_RENEWED) } else { 0 };
        let held = self.exclusion.holds + charges.requested;
        let record = Some(self.tally.of(RECORD_BYTES)).filter(|bytes| *bytes > SMALL_RECORD);
        let available = options.expect_available.map_or(0, usize::from);
        // How many are expected at least. `None` if there should be none.
        for (what, found, least) in [
            ("overlaps", overlaps.len(), Some(options.expect_overlaps.unwrap_or(0))),
            ("charges that were made twice", charges.made_twice, options.expect_doubles),
            ("charges that were never made", charges.never_made, None),
            ("keys that did not expire", self.immortal, None),
            (RECORD_BYTES, record.unwrap_or_default(), None),
            ("lost leases that the servers could keep", lost, None),
            ("commands without an answer", self.tally.of(UNRELEASED), None),
            ("clients that failed", self.clients_failed, None),
            ("held locks", held, Some(1)),
            (EVICTED, self.tally.of(EVICTED), Some(options.full_cache.is_some().into())),
            ("percent of the run with new locks", self.available_percent, Some(available)),
        ] {
            match least {
                Some(least) if found < least => {
                    problems.push(format!("{found} {what}, at least {least} expected"));
                }
                None if found > 0 => problems.push(format!("{found} {what}")),
                _ => {}
            }
        }
        if options.growth {
            for (of, samples) in &self.samples {
                let exceeded = growth::exceeded(samples);
                problems.extend(exceeded.iter().map(|what| format!("{of}: {what}")));
            }
            if options.client == Client::Locks && growth::is_slower(self.latencies) {
                problems.push(format!("locks became slower: {:?}", self.latencies));
            }
        }
        problems
    }

    /// What is no violation, but may have hidden one.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        self.tally.warnings()
    }

    /// The number of faults of all kinds.
    #[must_use]
    pub fn fault_count(&self) -> u64 {
        self.faults.values().sum()
    }

    fn to_json(&self) -> Value {
        let ends = |samples: &[Sample]| {
            [samples.get(samples.len() / 5), samples.last()].map(|sample| format!("{sample:?}"))
        };
        let growth = self.samples.iter().map(|(of, samples)| (of, ends(samples)));
        let growth = self.options.growth.then(|| growth.collect::<BTreeMap<_, _>>());
        json!({
            "options": format!("{:?}", self.options),
            "seconds": self.seconds,
            "resharded": self.resharded,
            "faults": self.faults,
            "fault_count": self.fault_count(),
            "ineffective_faults": self.ineffective_faults,
            "holds": self.exclusion.holds,
            "available_percent": (self.options.client == Client::Locks).then_some(self.available_percent),
            "overlaps": self.exclusion.overlaps.len(),
            "tokens": self.tokens.checked,
            "tokens_by_clock": self.tokens.by_clock,
            "charges": self.charges,
            "clients": self.tally,
            "growth": growth,
            "latency_by_quarter": format!("{:?}", self.latencies),
            "warnings": self.warnings(),
            "problems": self.problems(),
        })
    }
}

/// The percentage of the periods of a run in which a lock was acquired. A period lasts for half of
/// `ttl`.
pub(crate) fn available_percent(history: &History, run: Range<Stamp>, ttl: Duration) -> usize {
    let period = |at: Stamp| at.since(run.start).div_duration_f64(ttl / 2) as usize;
    let acquired = history.events().into_iter().filter_map(|event| match event {
        Event::Acquired { at, .. } if run.contains(&at) => Some(period(at)),
        _ => None,
    });
    100 * acquired.collect::<BTreeSet<_>>().len() / (period(run.end) + 1)
}

/// Keys of locks that a full cache has evicted.
pub(crate) const EVICTED: &str = "evicted locks";

/// The size of the largest record of a server, after all locks on a full cache have ended.
pub(crate) const RECORD_BYTES: &str = "bytes of the record afterwards";

/// Commands that a server had not confirmed when the client ended.
pub(crate) const UNRELEASED: &str = "unreleased";

/// Clients that ended although a server had not answered them within the time limit.
pub(crate) const WAITS_IN_VAIN: &str = "waits for servers that reached their limit";

/// Clients that got the answers of all servers before they ended, but only after half a TTL.
pub(crate) const LONG_WAITS: &str = "waits for servers that outlasted half the TTL";

/// A problem with the first ones of all that were found.
pub(crate) fn all<T: Debug>(what: &str, found: &[T]) -> Option<String> {
    let first = &found[..found.len().min(SHOWN)];
    (!found.is_empty()).then(|| format!("{} {what}: {first:?}", found.len()))
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:#}", self.to_json())
    }
}
