//! A call of `Once` in the handler of an apalis worker, which needs no adapter.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use apalis::prelude::*;
use redlock_core::Redlock;
use redlock_outside::{HANG, block_on};
use tokio::time::{sleep, timeout};
use tower_redlock::once::{ErrorKind, Once, not_done};
use tower_redlock::records::MemoryRecords;

/// The name of an invoice, and its amount in cents.
type Invoice = (&'static str, u64);

/// `RetryPolicy` ignores the delay of a `RetryAfterError`, and would use up its retries at once. So
/// the handler sleeps. An `AbortError` stands for the dead-letter queue.
async fn pay(
    invoice: Invoice,
    invoices: Data<Once>,
    provider: Data<Provider>,
) -> Result<(), BoxDynError> {
    let (name, cents) = invoice;
    loop {
        let charged = invoices.run(name, cents, async |cx| {
            provider.check_status(name).map_err(not_done)?;
            Ok(provider.charge(cx.reference(), name).await?)
        });
        let Err(error) = charged.await else { return Ok(()) };
        match (error.kind(), error.retry_after()) {
            (ErrorKind::Stopping, _) => return Err(error.into()),
            (_, Some(delay)) => sleep(delay).await,
            (_, None) => return Err(AbortError::new(error).into()),
        }
    }
}

/// A provider that ignores idempotency keys. It fails as the name of an invoice says.
#[derive(Clone, Default)]
struct Provider {
    down_since: Arc<OnceLock<Instant>>,
    charged: Arc<Mutex<Vec<&'static str>>>,
}

impl Provider {
    fn check_status(&self, invoice: &'static str) -> Result<(), &'static str> {
        if invoice != "down at first" {
            return Ok(());
        }
        // This outage outlasts three retries without a delay.
        let is_down =
            self.down_since.get_or_init(Instant::now).elapsed() < Duration::from_millis(500);
        if is_down { Err("the provider is down") } else { Ok(()) }
    }

    async fn charge(&self, _reference: &str, invoice: &'static str) -> Result<(), &'static str> {
        self.charged.lock().unwrap().push(invoice);
        tokio::task::yield_now().await;
        if invoice == "lost answer" { Err("the provider has not answered") } else { Ok(()) }
    }
}

#[test]
fn duplicates_and_retries_of_a_task_charge_once() {
    let invoices = Once::new("invoices", Redlock::in_memory(), MemoryRecords::new(), Duration::MAX);
    let provider = Provider::default();
    let tasks: [Invoice; _] = [
        ("sent twice", 500),
        ("sent twice", 500),
        ("down at first", 500),
        ("lost answer", 500),
        ("lost answer", 500),
        ("changed amount", 500),
        ("changed amount", 700),
    ];
    let outcomes = Arc::new(Mutex::new(Vec::new()));

    block_on(async {
        let mut queue = MemoryStorage::new();
        for invoice in tasks {
            queue.push(invoice).await.unwrap();
        }
        let reported = Arc::clone(&outcomes);
        let worker = WorkerBuilder::new("invoices")
            .backend(queue)
            .data(invoices)
            .data(provider.clone())
            .retry(RetryPolicy::retries(3))
            .on_event(move |worker, event| {
                let mut reported = reported.lock().unwrap();
                match event {
                    Event::Success(_) => reported.push("done"),
                    Event::Error(error) if error.is::<AbortError>() => reported.push("aborted"),
                    Event::Error(_) => reported.push("failed"),
                    _ => return,
                }
                let has_ended = reported.len() == tasks.len();
                drop(reported); // `stop` may call this function again
                if has_ended {
                    worker.stop().unwrap();
                }
            })
            .build(pay);
        timeout(HANG, worker.run()).await.unwrap().unwrap();
    });

    let sorted = |list: &Mutex<Vec<&'static str>>| {
        let mut list = list.lock().unwrap().clone();
        list.sort();
        list
    };
    let charged = sorted(&provider.charged);
    assert_eq!(charged, ["changed amount", "down at first", "lost answer", "sent twice"]);
    let outcomes = sorted(&outcomes);
    assert_eq!(outcomes, ["aborted", "aborted", "aborted", "done", "done", "done", "done"]);
}
