//! `Once`, which runs a queue message or a scheduled job once. The `worker` example tests it with
//! real processes and signals.

mod backoff;
mod by_key;
mod cancellation;
mod inputs;
mod last_statements;
mod nested_calls;
mod outages;
#[cfg(all(feature = "metrics", feature = "sqlite"))]
mod overdue;
mod processes;
mod races;
mod recovery;
mod reruns;
mod shutdown;
#[cfg(all(unix, feature = "serve"))]
mod signals;
mod states;
mod telemetry;
mod values;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use redlock_core::Redlock;
use tower_redlock::once::{Error, ErrorKind, Failure, Once};
use tower_redlock::records::{Attempt, RecordId, RecordStore};

use crate::Store;
use crate::support::Gate;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_mins(1);
const DAY: Duration = Duration::from_hours(24);

/// The TTL of the lock of a call, with the default configuration.
const LOCK_TTL: Duration = Duration::from_secs(30);

fn invoices<S: RecordStore>(redlock: &Redlock, store: &Arc<S>) -> Once {
    Once::new("invoices", redlock.clone(), Arc::clone(store), DAY)
}

fn in_memory() -> (Once, Store) {
    let store = Store::default();
    (invoices(&Redlock::in_memory(), &store), store)
}

/// A payment provider that counts its charges.
#[derive(Clone, Default)]
struct Provider {
    charges: Arc<AtomicUsize>,
    gate: Gate,
}

impl Provider {
    /// Charges, and returns the number of the charge.
    async fn charge(&self) -> Result<usize, Failure> {
        Ok(self.charges.fetch_add(1, Ordering::SeqCst) + 1)
    }

    /// Charges, and answers when the gate is open.
    async fn charge_slowly(&self) -> Result<usize, Failure> {
        let number = self.charge().await;
        self.gate.pass().await;
        number
    }

    /// Charges, and loses the answer.
    async fn charge_and_fail(&self) -> Result<usize, Failure> {
        self.charge().await?;
        Err("the provider did not answer".into())
    }

    fn charges(&self) -> usize {
        self.charges.load(Ordering::SeqCst)
    }
}

#[track_caller]
fn kind<T: std::fmt::Debug>(result: Result<T, Error>) -> ErrorKind {
    result.unwrap_err().kind()
}

fn now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs()
}

/// Returns the only unfinished record.
async fn attempt(store: &impl RecordStore) -> (RecordId, Attempt) {
    let unfinished = store.unfinished(9).await.unwrap();
    assert_eq!(unfinished.len(), 1, "{unfinished:?}");
    unfinished[0]
}

/// Returns the stored lines of `run_info` in one line.
fn facts(attempt: &Attempt) -> String {
    let lines = String::from_utf8(attempt.run_info.encode()).unwrap();
    lines.trim_end().replace("\r\n", ", ")
}
