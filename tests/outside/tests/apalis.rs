//! A call of `Once` in the handler of an apalis worker, which needs no adapter.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use apalis::prelude::*;
use redlock_core::Redlock;
use redlock_outside::{HANG, block_on};
use tokio::time::timeout;
use tower_redlock::once::{ErrorKind, Once, not_done};
use tower_redlock::records::MemoryRecords;

async fn pay(
    invoice: &'static str,
    invoices: Data<Once>,
    provider: Data<Provider>,
) -> Result<(), BoxDynError> {
    let charged = invoices.run(invoice, (), async |cx| {
        provider.check_status(invoice).map_err(not_done)?;
        Ok(provider.charge(cx.reference(), invoice).await?)
    });
    let Err(error) = charged.await else { return Ok(()) };
    match (error.kind(), error.retry_after()) {
        (ErrorKind::AlreadyDone, _) => Ok(()),
        (ErrorKind::Stopping, _) => Err(error.into()),
        (_, Some(delay)) => Err(RetryAfterError::new(error, delay).into()),
        (_, None) => Err(AbortError::new(error).into()),
    }
}

/// A provider that ignores idempotency keys. It fails as the name of an invoice says.
#[derive(Clone, Default)]
struct Provider {
    checked: Arc<Mutex<Vec<&'static str>>>,
    charged: Arc<Mutex<Vec<&'static str>>>,
}

impl Provider {
    fn check_status(&self, invoice: &'static str) -> Result<(), &'static str> {
        let mut checked = self.checked.lock().unwrap();
        let is_first = !checked.contains(&invoice);
        checked.push(invoice);
        if is_first && invoice == "down at first" { Err("the provider is down") } else { Ok(()) }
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
    let tasks = ["sent twice", "sent twice", "down at first", "lost answer", "lost answer"];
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
    assert_eq!(sorted(&provider.charged), ["down at first", "lost answer", "sent twice"]);
    assert_eq!(sorted(&outcomes), ["aborted", "aborted", "done", "done", "done"]);
}
