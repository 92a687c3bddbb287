//! Checks in tests that two holders never work under the same lock at the same time.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::{Duration, Instant};

use crate::fencing::{FenceBasis, FencingToken};
use crate::lease::{Lease, LeaseState};

/// Checks that locks are mutually exclusive, and that their fencing tokens increase.
///
/// A checker records which work runs under which lock, and collects the [`Violation`]s that it
/// finds. Clones of a checker share this state, so give a clone to each worker.
///
/// Call [`enter`](Self::enter) when work begins under a lock, and drop the returned [`Hold`] when
/// the work ends. At the end of the test, call [`assert_exclusive`](Self::assert_exclusive).
///
/// Overlapping work is a violation only if both leases are valid. Work that continues after its
/// lease has ended is not reported, because no lock with a TTL can prevent that overlap.
///
/// See the [module documentation](crate::testing) for an example.
#[derive(Clone, Debug)]
pub struct Checker {
    began: Instant,
    records: Arc<Mutex<Records>>,
}

#[derive(Debug, Default)]
struct Records {
    holds: usize,
    violations: Vec<Violation>,
    keys: BTreeMap<String, KeyRecord>,
}

#[derive(Debug, Default)]
struct KeyRecord {
    /// The `Hold`s of this key that have not been dropped yet, each as its `Hold::number` and its
    /// lease.
    current: Vec<(usize, Lease)>,
    largest_token: Option<FencingToken>,
}

/// A broken guarantee that a [`Checker`] has found.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Violation {
    /// A holder began its work while another holder was still working under a valid lease on the
    /// same key.
    Overlap {
        /// The key.
        key: String,
        /// When the second holder called [`Checker::enter`], as the time since the checker was
        /// created.
        at: Duration,
        /// The label in the first holder's token.
        first: Arc<str>,
        /// The label in the second holder's token.
        second: Arc<str>,
    },
    /// A lock got a fencing token that is not larger than the token of an earlier lock on the same
    /// key.
    ///
    /// This is reported only if a majority of the servers still remembered the earlier token. After
    /// a majority has lost its data, the order of the tokens depends on the servers' clocks.
    Token {
        /// The key.
        key: String,
        /// When the later holder called [`Checker::enter`], as the time since the checker was
        /// created.
        at: Duration,
        /// The largest fencing token of the earlier locks.
        earlier: FencingToken,
        /// The fencing token of the later lock.
        later: FencingToken,
    },
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Overlap { key, at, first, second } => {
                write!(f, "{key} was held by {first} when {second} acquired it, at {at:?}")
            }
            Self::Token { key, at, earlier, later } => {
                write!(f, "{key} was acquired with token {later} after {earlier}, at {at:?}")
            }
        }
    }
}

impl Default for Checker {
    fn default() -> Self {
        Self::new()
    }
}

impl Checker {
    /// Creates a checker that has recorded no work yet.
    #[must_use]
    pub fn new() -> Self {
        Self { began: Instant::now(), records: Arc::default() }
    }

    /// Records that work begins under `lease`, which is a lock on `key`.
    ///
    /// The work counts as running until the returned [`Hold`] is dropped.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use redlock_core::testing::{Checker, Cluster};
    /// let cluster = Cluster::new(3);
    /// let checker = Checker::new();
    /// let guard = cluster.redlock().lock("order:42").await?;
    /// let hold = checker.enter("order:42", guard.lease());
    /// // the work
    /// drop(hold);
    /// guard.release().await;
    /// checker.assert_exclusive();
    /// # Ok(()) }
    /// ```
    pub fn enter(&self, key: &str, lease: &Lease) -> Hold {
        let mut records = self.records.lock();
        let Records { violations, holds, keys } = &mut *records;
        *holds += 1;
        let number = *holds;
        let key = key.to_owned();
        let at = self.began.elapsed();
        let record = keys.entry(key.clone()).or_default();
        // Two holds overlap only if both leases are valid now. Each lease is judged by the clock of
        // its own client, because that clock decides how long the client keeps working.
        for (_, other) in
            record.current.iter().filter(|(_, other)| is_valid(other) && is_valid(lease))
        {
            let [first, second] = [other, lease].map(|lease| lease.token().label().into());
            violations.push(Violation::Overlap { key: key.clone(), at, first, second });
        }
        if let Some(later) = lease.fencing_token() {
            // Compare the token with earlier ones only if a majority remembered them. After a
            // majority has lost its data, the order of tokens relies on the servers' clocks, and is
            // not guaranteed.
            let is_remembered = lease.fence_basis() == Some(FenceBasis::Majority);
            let largest = if is_remembered { record.largest_token } else { None };
            if let Some(earlier) = largest.filter(|earlier| later <= *earlier) {
                violations.push(Violation::Token { key: key.clone(), at, earlier, later });
            }
            record.largest_token = Some(later).max(largest);
        }
        record.current.push((number, lease.clone()));
        drop(records);
        Hold { records: Arc::clone(&self.records), key, number }
    }

    /// Returns how often [`enter`](Self::enter) was called. Assert that this is above zero, because
    /// a test whose workers never get a lock finds no violation either.
    #[must_use]
    pub fn holds(&self) -> usize {
        self.records.lock().holds
    }

    /// Returns the violations that were found so far.
    #[must_use]
    pub fn violations(&self) -> Vec<Violation> {
        self.records.lock().violations.clone()
    }

    /// Asserts that no two holders have worked under valid leases on one key at the same time, and
    /// that the fencing tokens of each key have increased.
    ///
    /// # Panics
    ///
    /// Panics if there are any [`violations`](Self::violations). The panic message lists them.
    #[track_caller]
    pub fn assert_exclusive(&self) {
        let violations = self.violations();
        let all: Vec<String> = violations.iter().map(Violation::to_string).collect();
        assert!(violations.is_empty(), "{} violations:\n{}", all.len(), all.join("\n"));
    }
}

fn is_valid(lease: &Lease) -> bool {
    matches!(lease.state(), LeaseState::Held | LeaseState::Jeopardy)
}

/// Represents work that is running under a lock. [`Checker::enter`] returns it, and dropping it
/// tells the checker that the work has ended.
#[derive(Debug)]
#[must_use = "bind the hold to a variable; `let _ =` ends it immediately"]
pub struct Hold {
    records: Arc<Mutex<Records>>,
    key: String,
    number: usize,
}

impl Drop for Hold {
    fn drop(&mut self) {
        if let Some(record) = self.records.lock().keys.get_mut(&self.key) {
            record.current.retain(|(number, _)| *number != self.number);
        }
    }
}
