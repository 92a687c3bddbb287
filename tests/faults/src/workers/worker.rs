//! The worker under test. Its runs fail, hang, panic and are dropped, before and after the charge.

use std::collections::HashSet;
use std::future::{pending, poll_fn};
use std::panic::resume_unwind;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use redlock_core::Redlock;
use redlock_tests::{HANG, eventually};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tower_redlock::__private::id_of_call;
use tower_redlock::once::{Context, ErrorKind, Failure, Once, not_done};
use tower_redlock::records::{Entry, Persistence, RecordStore, RedisRecords};

use super::backend::{Backend, Fate, LAG, invoice_of, millis_in};
use crate::Switch;
use crate::processes::{Job, READY};
use crate::report::Tally;

/// The duration of a step of the work, such as a query.
const STEP: Duration = Duration::from_millis(5);

/// For how long a call waits for the store to save its value.
const STORE_WAIT: Duration = Duration::from_secs(5);

const NAME: &str = "invoices";

/// The payload of a deliberate panic.
struct OnPurpose;

struct Worker {
    invoices: Once,
    backend: Backend,
    /// The records of `invoices`, over a connection without faults.
    records: RedisRecords,
    looks_up: bool,
    ttl: Duration,
    tally: Mutex<Tally>,
    /// The lock keys that runs may keep for one TTL after their end. A cancelled run does that, and
    /// so does a failed run if the TTL is longer than the delay of its rerun.
    kept: Mutex<HashSet<String>>,
}

/// Consumes messages until `stop` is set. Returns the outcomes of the calls, and the keys that
/// interrupted runs may still keep.
pub(crate) async fn work(
    redlock: &Redlock,
    job: &Job,
    mut stop: watch::Receiver<bool>,
) -> (Tally, Vec<String>) {
    let ttl = job.options.ttl;
    let backend = Backend::connect(&job.folder).await;
    let disturbed = connect(&backend.store_url).await;
    let invoices = Once::new(NAME, redlock.clone(), disturbed, Duration::from_hours(24));
    let records = connect(&backend.direct_url).await;
    records.inherit_key_prefix(redlock.config().key_prefix());
    let worker = Arc::new(Worker {
        invoices: invoices.rerun_after(LAG).timeout(3 * ttl).wait(2 * ttl),
        backend,
        records,
        looks_up: job.options.lookup == Switch::On,
        ttl,
        tally: Mutex::default(),
        kept: Mutex::default(),
    });
    println!("{READY}");
    let consumers = (0..job.options.tasks).map(|_| Arc::clone(&worker).consume(stop.clone()));
    let consumers: JoinSet<()> = consumers.collect();
    let _stopped = stop.wait_for(|stop| *stop).await.map(drop);
    redlock.finish_jobs().await;
    consumers.join_all().await;
    let kept = worker.kept.lock().drain().collect();
    (worker.tally.lock().clone(), kept)
}

async fn connect(url: &str) -> RedisRecords {
    let connect = async || RedisRecords::connect(url, Persistence::NotRequired).await;
    eventually(HANG, "the store", connect).await
}

impl Worker {
    async fn consume(self: Arc<Self>, stop: watch::Receiver<bool>) {
        while !*stop.borrow() {
            let Some(message) = self.backend.fetch().await.expect("the queue answers") else {
                sleep(4 * STEP).await;
                continue;
            };
            let outcome = match tokio::spawn(Arc::clone(&self).handle(message)).await {
                Ok(outcome) => outcome,
                Err(error) => {
                    assert!(error.into_panic().is::<OnPurpose>(), "the library has panicked");
                    "panicked".into()
                }
            };
            self.tally.lock().count(&outcome);
        }
    }

    /// Returns the outcome for the tally. The queue delivers each message again that is not
    /// acknowledged here.
    async fn handle(self: Arc<Self>, message: String) -> String {
        let invoice = invoice_of(&message);
        let is_impatient = fastrand::u8(..100) < 5;
        let patience =
            if is_impatient { STEP.mul_f64(4.0 * fastrand::f64()) } else { Duration::MAX };
        let cents = 100 * invoice.parse::<u64>().expect("the number of an invoice");
        let mut work_returned = None;
        let deadline = AtomicU64::new(0);
        let call = self.invoices.run(invoice, (cents, "EUR"), async |cx| {
            let key = String::from_utf8_lossy(cx.lease().key().as_bytes()).into_owned();
            let is_first = self.kept.lock().insert(key.clone());
            let result = self.charge(invoice, &cx, &deadline).await;
            let releases_key = result.is_ok() || self.ttl <= LAG;
            if is_first && releases_key {
                self.kept.lock().remove(&key);
            }
            work_returned = Some(Instant::now());
            result
        });
        let receipt = match timeout(patience, with_charge_deadline(&deadline, call)).await {
            Err(_) => return "dropped".into(),
            Ok(Ok(receipt)) => receipt,
            // No charge has the receipt 0, so the check reports such a message.
            Ok(Err(error)) if error.kind() == ErrorKind::AlreadyDone => 0,
            Ok(Err(error)) => return format!("{:?}", error.kind()),
        };
        if let Some(work_returned) = work_returned {
            let fate = self.fate_of(invoice, receipt, work_returned.elapsed()).await;
            self.backend.report(invoice, fate).await.expect("the queue answers");
        }
        self.backend.acknowledge(&message, receipt).await.expect("the queue answers");
        "acknowledged".into()
    }

    /// Checks the record of a call that has just returned `receipt`, and has taken `saving` after its
    /// work. A check at the end of the run would miss a rejected value, because the second message
    /// of the invoice reruns the work and stores the value then.
    async fn fate_of(&self, invoice: &str, receipt: u64, saving: Duration) -> Fate {
        let id = id_of_call(NAME, invoice);
        let entry = loop {
            // A suspended worker takes its own pause for a timeout.
            match self.records.find(&id).await {
                Ok(entry) => break entry,
                Err(_) => sleep(STEP).await,
            }
        };
        let Some(Entry::Finished(record)) = entry else {
            return if saving >= STORE_WAIT { Fate::StoreWasDown } else { Fate::NotStored };
        };
        let is_same = record.body.is_some_and(|json| json == receipt.to_string());
        // Without the lookup, a rerun may have stored the receipt of its second charge first.
        if is_same || !self.looks_up { Fate::Stored } else { Fate::NotStored }
    }

    async fn charge(
        &self,
        invoice: &str,
        cx: &Context,
        deadline: &AtomicU64,
    ) -> Result<u64, Failure> {
        let dice = fastrand::u8(..100);
        if dice < 3 {
            return Err(not_done("the first step has failed"));
        }
        if cx.is_rerun() && self.looks_up {
            self.tally.lock().count("lookups");
            if let Some(receipt) = self.backend.search(cx.reference()).await.map_err(not_done)? {
                return Ok(receipt);
            }
        }
        match dice {
            3..6 => return Err("the provider was not reached".into()),
            6..8 => sleep(2 * self.ttl).await,
            _ => sleep(STEP).await,
        }
        let deadline = deadline.load(Ordering::Relaxed);
        let receipt = self.backend.charge(invoice, cx.reference(), deadline).await?;
        match dice {
            7..11 => return Err("the answer of the provider was lost".into()),
            11 => pending().await,
            12 => resume_unwind(Box::new(OnPurpose)),
            _ => sleep(STEP).await,
        }
        Ok(receipt.ok_or("the provider has refused a late charge")?)
    }
}

/// Runs `call`, and sets the `deadline` of its charge before each poll, and so before the library
/// checks the lock. If the work set the deadline, a worker that is suspended after that check would
/// later send a charge that a rerun can't find yet, through no fault of the library.
async fn with_charge_deadline<F: Future>(deadline: &AtomicU64, call: F) -> F::Output {
    let mut call = pin!(call);
    poll_fn(|cx| {
        deadline.store(millis_in(LAG), Ordering::Relaxed);
        call.as_mut().poll(cx)
    })
    .await
}
