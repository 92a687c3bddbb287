//! The records of calls beside those of HTTP requests, in a store with a recovery task.

use std::sync::Arc;

use parking_lot::Mutex;
use redlock_core::Redlock;
use tokio::time::timeout;
use tower_redlock::IdempotencyLayer;
use tower_redlock::once::ErrorKind;
use tower_redlock::records::{
    Attempt, Existing, Fingerprint, MemoryRecords, RecordId, RecordStore,
};

use super::{Provider, SECOND, attempt, in_memory, invoices, kind, now};
use crate::Store;

fn id(number: u64) -> RecordId {
    format!("{number:064x}").parse().unwrap()
}

/// Returns a store with so many crashed calls, and then three interrupted requests.
async fn calls_before_requests(calls: u64) -> (Store, Vec<RecordId>) {
    let (invoices, of_call) = in_memory();
    let mut running = None;
    let copy = invoices.run(1, (), async |_| {
        running = Some(attempt(&of_call).await.1);
        Ok(())
    });
    copy.await.unwrap();
    let mut call = running.unwrap();
    call.started_at -= 7200;
    call.latest_at = Some(call.started_at);
    let request = Attempt::new(Fingerprint::from_bytes([7; 32]), now() - 3600, u64::MAX);
    let store = Arc::new(MemoryRecords::new().max_records(20_000));
    let requests: Vec<_> = (calls..calls + 3).map(id).collect();
    for call_id in (0..calls).map(id) {
        store.begin(&call_id, call, Existing::Keep, None).await.unwrap();
    }
    for request_id in &requests {
        store.begin(request_id, request, Existing::Keep, None).await.unwrap();
    }
    (store, requests)
}

#[tokio::test(start_paused = true)]
async fn calls_do_not_count_for_the_limit_of_the_unfinished_requests() {
    let (store, requests) = calls_before_requests(50).await;
    let recovery = IdempotencyLayer::new(Redlock::in_memory(), store).recovery();

    for limit in [0, 1, 2, 3, 50, usize::MAX] {
        let listed = recovery.unfinished(limit).await.unwrap();

        let listed: Vec<_> = listed.into_iter().map(|(id, _)| id).collect();
        assert_eq!(listed, requests[..limit.min(3)], "{limit}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_recovery_task_gets_each_request_behind_many_calls_and_no_call() {
    let (store, requests) = calls_before_requests(10_500).await;
    let recovery = IdempotencyLayer::new(Redlock::in_memory(), store).recovery();
    let recovered = Mutex::new(Vec::new());

    let task = recovery.run(SECOND, async |_, id| {
        recovered.lock().push(id);
        Ok(())
    });
    timeout(30 * SECOND, task).await.unwrap_err();

    assert_eq!(recovered.into_inner(), requests);
}

#[tokio::test(start_paused = true)]
async fn a_call_that_is_locked_by_its_id_keeps_its_record_until_it_is_aborted() {
    let redlock = Redlock::in_memory();
    let store = Store::default();
    let invoices = invoices(&redlock, &store);
    let recovery = IdempotencyLayer::new(redlock, Arc::clone(&store)).recovery();
    let provider = Provider::default();
    let id = invoices.run(1, (), |_| provider.charge_and_fail()).await.unwrap_err().record_id();
    let before = attempt(&store).await;

    drop(recovery.lock(&id).await.unwrap().unwrap());
    assert_eq!(attempt(&store).await, before);
    assert_eq!(kind(invoices.run(1, (), |_| provider.charge()).await), ErrorKind::OutcomeUnknown);

    recovery.lock(&id).await.unwrap().unwrap().abort().await.unwrap();
    assert!(!invoices.run(1, (), async |cx| Ok(cx.is_rerun())).await.unwrap());
}
