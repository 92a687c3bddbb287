//! `Once`, which runs a queue message or a scheduled job once. The `worker` example tests it with real
//! processes and signals.

mod cancellation;
mod nested_calls;
mod outages;
mod recovery;
mod reruns;
mod shutdown;
mod states;
mod telemetry;
mod values;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use redlock_core::Redlock;
use tower_redlock::once::{Error, ErrorKind, Failure, Once};
use tower_redlock::records::{Attempt, Existing, RecordId, RecordStore, WriteResult};

use crate::Store;
use crate::support::Gate;

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_hours(24);

/// The default TTL of a lock.
const TTL: Duration = Duration::from_secs(10);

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

/// Returns a new store with a copy of the only unfinished record, whose times are `age` earlier. Records
/// have the time of the system, which virtual time does not move.
async fn aged(store: &impl RecordStore, age: Duration) -> Store {
    let (id, mut attempt) = attempt(store).await;
    attempt.started_at -= age.as_secs();
    attempt.latest_at = attempt.latest_at.map(|time| time - age.as_secs());
    let copy = Store::default();
    assert_eq!(copy.begin(&id, attempt, Existing::Keep, None).await.unwrap(), WriteResult::Stored);
    copy
}

/// Returns a store as it is `age` after the start of a run with the key 1, whose process has crashed.
async fn crashed(age: Duration) -> Store {
    let (invoices, store) = in_memory();
    let provider = Provider::default();
    let copy = async {
        provider.gate.entered().await;
        let copy = aged(&store, age).await;
        provider.gate.open();
        copy
    };
    tokio::join!(invoices.run(1, (), |_| provider.charge_slowly()), copy).1
}
