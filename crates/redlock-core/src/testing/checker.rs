//! A check of mutual exclusion.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::{Duration, Instant};

use crate::fencing::{FenceBasis, FencingToken};
use crate::lease::{Lease, LeaseState};

/// Records which work runs under which lock, and reports [`Violation`]s. Clones share their
/// records.
///
/// Call [`enter`](Self::enter) when work begins under a lock, and drop the [`Hold`] when the work
/// ends. At the end of the test, call [`assert_exclusive`](Self::assert_exclusive). Work that
/// continues after its lease has ended is not a violation, because no lock can exclude it.
///
/// See [the module](crate::testing) for an example.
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
    /// The holds of this key that have not been dropped yet, each with its number and its lease.
    current: Vec<(usize, Lease)>,
    largest_token: Option<FencingToken>,
}

/// A failure of mutual exclusion.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Violation {
    /// A lock was acquired while another lease on its key was valid.
    Overlap {
        /// The key.
        key: String,
        /// When the second holder entered, since the checker was made.
        at: Duration,
        /// The label of the first holder.
        first: Arc<str>,
        /// The label of the second holder.
        second: Arc<str>,
    },
    /// A later lock got a fencing token that is not larger than an earlier token, although a
    /// majority of the servers remembered the earlier token.
    Token {
        /// The key.
        key: String,
        /// When the later holder entered, since the checker was made.
        at: Duration,
        /// The largest earlier token.
        earlier: FencingToken,
        /// The token of the later lock.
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
    /// Creates a checker without records.
    #[must_use]
    pub fn new() -> Self {
        Self { began: Instant::now(), records: Arc::default() }
    }

    /// Records that work begins under the lock of `key`. The work ends when the [`Hold`] is
    /// dropped.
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

    /// Returns the number of calls of [`enter`](Self::enter). A test can assert that its workers
    /// acquired locks at all.
    #[must_use]
    pub fn holds(&self) -> usize {
        self.records.lock().holds
    }

    /// Returns the violations so far.
    #[must_use]
    pub fn violations(&self) -> Vec<Violation> {
        self.records.lock().violations.clone()
    }

    /// Fails the test if two leases on one key were valid at the same time. Also fails it if the
    /// fencing tokens of a key did not grow.
    ///
    /// # Panics
    ///
    /// If there are [`violations`](Self::violations). The message lists them.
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

/// Work under a lock, from [`Checker::enter`] until it is dropped.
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
