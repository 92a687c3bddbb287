//! What a call does for each state of its record, in each store and in both safety modes.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Path;
use axum::routing::post;
use http::Request;
use redlock_core::Redlock;
use redlock_core::config::Safety;
use redlock_core::testing::Cluster;
use tower_redlock::once::{ErrorKind, Once, not_done};
use tower_redlock::records::{Entry, MemoryRecords, RecordStore};

use super::{DAY, Provider, attempt, in_memory, invoices, kind, now};
use crate::Store;
use crate::support::{send, text};
use crate::test_store::Expiring;

async fn check_states(store: impl RecordStore) {
    let store = Arc::new(store);
    for safety in [Safety::Guarded, Safety::Plain] {
        let redlock = Cluster::new(1).redlock_with(|config| config.safety(safety)).unwrap();
        let once = Once::new(&format!("{safety:?}"), redlock, Arc::clone(&store), DAY);
        check_finished(&once, safety).await;
        check_in_progress(&once).await;
        check_not_done(&once).await;
        check_interrupted(&once, &store, &format!("{safety:?} interrupted")).await;
    }
}

async fn check_finished(once: &Once, safety: Safety) {
    let first = once.run("finished", (), async |cx| {
        assert!(!cx.is_rerun());
        assert_eq!(cx.lease().fencing_token().is_some(), safety == Safety::Guarded);
        Ok(cx.reference().to_owned())
    });
    let first = first.await.unwrap();

    let again: String = once.run("finished", (), async |_| panic!("a second run")).await.unwrap();

    assert_eq!(again, first);
    assert_eq!(first.len(), 32);
}

async fn check_in_progress(once: &Once) {
    let provider = Provider::default();
    let impatient = once.clone().wait(Duration::ZERO);
    let duplicates = async {
        provider.gate.entered().await;
        let waiting = once.run("running", (), |_| provider.charge());
        let refused = async {
            let refused = impatient.run("running", (), |_| provider.charge()).await;
            provider.gate.open();
            refused
        };
        tokio::join!(waiting, refused)
    };

    let running = once.run("running", (), |_| provider.charge_slowly());
    let (first, (waiting, refused)) = tokio::join!(Box::pin(running), Box::pin(duplicates));

    assert_eq!([first.unwrap(), waiting.unwrap()], [1, 1]);
    let refused = refused.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::InProgress);
    assert!(refused.retry_after().is_some());
}

async fn check_not_done(once: &Once) {
    let failed =
        once.run::<bool, _>("not done", (), async |_| Err(not_done("the database is down")));
    let failed = failed.await.unwrap_err();

    let is_rerun = once.run("not done", (), async |cx| Ok(cx.is_rerun())).await.unwrap();

    assert_eq!(failed.kind(), ErrorKind::NotDone);
    assert_eq!(failed.source().unwrap().to_string(), "the database is down");
    assert!(failed.retry_after().is_some());
    assert!(!is_rerun);
}

async fn check_interrupted(once: &Once, store: &impl RecordStore, label: &str) {
    let provider = Provider::default();
    let failed = once.run("interrupted", (), |_| provider.charge_and_fail()).await.unwrap_err();
    let (id, stored) = attempt(store).await;

    let refused = once.run("interrupted", (), |_| provider.charge()).await.unwrap_err();
    let later = once.clone().rerun_after(DAY);
    let early = later.run("interrupted", (), |_| provider.charge()).await.unwrap_err();
    let at_once = once.clone().rerun_after(Duration::ZERO);
    let rerun =
        at_once.run("interrupted", (), async |cx| Ok((cx.is_rerun(), cx.reference().to_owned())));
    let rerun = rerun.await.unwrap();

    assert_eq!([failed.kind(), refused.kind(), early.kind()], [ErrorKind::OutcomeUnknown; 3]);
    assert_eq!([failed.retry_after(), refused.retry_after()], [None, None]);
    assert!(early.retry_after().unwrap() > DAY / 2);
    assert_eq!(provider.charges(), 1);
    assert_eq!(refused.record_id(), id);
    assert_eq!(stored.label.as_str(), label);
    assert_eq!(stored.expires_at, 253_402_300_799, "the year 9999 fits the `i64` of any store");
    assert_eq!(rerun, (true, id.reference()));
    let Some(Entry::Finished(record)) = store.find(&id).await.unwrap() else { panic!() };
    assert!(record.expires_at <= now() + DAY.as_secs());
}

#[tokio::test(start_paused = true)]
async fn each_state_of_a_record_in_memory_decides_as_documented() {
    check_states(MemoryRecords::new()).await;
}

#[tokio::test]
async fn each_state_of_a_record_in_redis_decides_as_documented() {
    use tower_redlock::records::{Persistence, RedisRecords};

    let server = redlock_tests::RedisServer::start().await;
    let records = RedisRecords::connect(&server.url(), Persistence::NotRequired).await.unwrap();
    check_states(records).await;
}

#[cfg(feature = "sqlite")]
#[tokio::test]
async fn each_state_of_a_record_in_sqlite_decides_as_documented() {
    let records = tower_redlock::records::SqlRecords::connect("sqlite::memory:").await.unwrap();
    records.create_table().await.unwrap();
    check_states(records).await;
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn each_state_of_a_record_in_postgresql_decides_as_documented() {
    use redlock_tests::{HANG, Postgres, eventually};
    use tower_redlock::records::SqlRecords;

    let server = Postgres::start();
    let url = server.url("postgres");
    let records = eventually(HANG, "PostgreSQL", async || SqlRecords::connect(&url).await).await;
    records.create_table().await.unwrap();
    check_states(records).await;
}

#[tokio::test(start_paused = true)]
async fn concurrent_calls_of_several_processes_run_the_work_once() {
    let cluster = Cluster::new(3);
    let store = Store::default();
    let provider = Provider::default();
    let processes = [(); 3].map(|()| invoices(&cluster.redlock(), &store));

    let calls =
        processes.iter().cycle().take(60).map(|once| once.run(1, (), |_| provider.charge()));
    let values = futures_util::future::join_all(calls).await;

    assert!(values.into_iter().all(|value| value.unwrap() == 1));
    assert_eq!(provider.charges(), 1);
}

#[tokio::test(start_paused = true)]
async fn each_name_and_key_has_its_own_record() {
    let store = Store::default();
    let provider = Provider::default();
    let calls = [("a", "b c"), ("a b", "c"), ("ab", "c"), ("a", "bc"), ("a", "bc "), ("a", "Bc")];

    for (name, key) in calls {
        let once = Once::new(name, Redlock::in_memory(), Arc::clone(&store), DAY);
        once.run(key, (), |_| provider.charge()).await.unwrap();
    }

    assert_eq!(provider.charges(), calls.len());
}

#[tokio::test(start_paused = true)]
async fn an_empty_name_or_key_is_invalid() {
    let (invoices, store) = in_memory();
    let unnamed = Once::new("", Redlock::in_memory(), store, DAY);
    let provider = Provider::default();

    let without_key = invoices.run("", (), |_| provider.charge()).await.unwrap_err();
    let without_name = unnamed.run(1, (), |_| provider.charge()).await.unwrap_err();

    assert_eq!([without_key.kind(), without_name.kind()], [ErrorKind::Invalid; 2]);
    assert_eq!(without_key.retry_after(), None);
    assert!(without_key.to_string().contains("its key is empty"), "{without_key}");
    assert!(without_name.to_string().contains("the name is empty"), "{without_name}");
    assert_eq!(provider.charges(), 0);
}

#[tokio::test(start_paused = true)]
async fn work_runs_again_after_its_record_has_expired() {
    let invoices = Once::new("invoices", Redlock::in_memory(), Expiring(Store::default()), DAY);
    let provider = Provider::default();

    invoices.run(1, (), |_| provider.charge()).await.unwrap();

    assert_eq!(invoices.run(1, (), |_| provider.charge()).await.unwrap(), 2);
}

#[tokio::test(start_paused = true)]
async fn the_longest_durations_mean_forever() {
    let forever = Duration::MAX;
    let once = Once::new("invoices", Redlock::in_memory(), Store::default(), forever);
    let once = once.timeout(forever).rerun_after(forever);
    let provider = Provider::default();
    let slow = async |_| {
        tokio::time::sleep(Duration::from_hours(1)).await;
        provider.charge_and_fail().await
    };

    assert_eq!(once.run(1, (), |_| provider.charge()).await.unwrap(), 1);
    assert_eq!(once.run(1, (), |_| provider.charge()).await.unwrap(), 1);
    assert_eq!(kind(once.run(2, (), slow).await), ErrorKind::OutcomeUnknown);
    assert_eq!(kind(once.run(2, (), |_| provider.charge()).await), ErrorKind::OutcomeUnknown);
    assert_eq!(provider.charges(), 2);
}

#[test]
#[should_panic = "`keep_for` is 0ns, so each duplicate would do its work again"]
fn records_that_would_expire_at_once_are_refused_at_startup() {
    let redlock = Redlock::in_memory();
    drop(Once::new("invoices", redlock, MemoryRecords::new(), Duration::ZERO));
}

#[test]
#[should_panic = "the `timeout` is zero"]
fn a_timeout_of_zero_is_refused_at_startup() {
    drop(in_memory().0.timeout(Duration::ZERO));
}

#[tokio::test]
async fn the_work_can_borrow_in_a_spawned_task_and_in_a_handler() {
    let (invoices, _) = in_memory();
    let in_task = invoices.clone();
    let task = tokio::spawn(async move {
        let customer = String::from("ann");
        in_task.run(&customer, (), async |cx| Ok(customer.len() + cx.reference().len())).await
    });
    let handler = async move |Path(customer): Path<String>| {
        let name = customer.as_str();
        invoices.run(name, (), |_| async move { Ok(name.to_uppercase()) }).await.unwrap()
    };
    let app = Router::new().route("/{customer}", post(handler));

    let response = send(app, Request::post("/bob")).await;

    assert_eq!(text(response).await, "BOB");
    assert_eq!(task.await.unwrap().unwrap(), 35);
}
