//! Which records of calls the gauge of overdue records counts.

use std::future::pending;
use std::time::Duration;

use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use redlock_tests::{HANG, eventually, own_process};
use tokio::time::{pause, resume, sleep, timeout};
use tower_redlock::once::{Failure, Once};
use tower_redlock::records::{Attempt, Existing, RecordId, RecordStore, SqlRecords};

use super::{MINUTE, Provider, attempt, in_memory};

/// Returns the record of a run that has been running for 20 minutes, with a timeout of an hour.
async fn healthy() -> Attempt {
    let (invoices, store) = in_memory();
    let invoices = invoices.timeout(60 * MINUTE);
    let mut running = Box::pin(invoices.run(1, (), |_| pending::<Result<(), Failure>>()));
    timeout(20 * MINUTE, &mut running).await.unwrap_err();
    attempt(&store).await.1
}

/// Returns the record of a call whose work has failed before each of these pauses.
async fn failed(configure: impl FnOnce(Once) -> Once, pauses: &[Duration]) -> Attempt {
    let (invoices, store) = in_memory();
    let invoices = configure(invoices);
    let provider = Provider::default();
    for pause in pauses {
        invoices.run(1, (), |_| provider.charge_and_fail()).await.unwrap_err();
        sleep(*pause).await;
    }
    assert_eq!(provider.charges(), pauses.len());
    attempt(&store).await.1
}

#[tokio::test]
async fn a_call_is_not_overdue_within_its_timeout_or_before_its_rerun() {
    own_process!();
    let recorder = DebuggingRecorder::new();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let rerunning = |once: Once| once.rerun_after(70 * MINUTE);
    pause();
    let healthy = healthy().await;
    let waiting = failed(rerunning, &[80 * MINUTE]).await;
    let mut crashed = healthy;
    crashed.started_at -= 3600;
    crashed.latest_at = Some(crashed.started_at);
    let overdue = [
        crashed,
        failed(|once| once, &[20 * MINUTE]).await,
        failed(rerunning, &[90 * MINUTE]).await,
        failed(rerunning, &[71 * MINUTE, 71 * MINUTE, MINUTE]).await,
    ];
    resume();
    let folder = tempfile::tempdir().unwrap();
    let url = format!("sqlite://{}/records.db?mode=rwc", folder.path().display());
    let records = SqlRecords::connect(&url).await.unwrap();
    records.create_table().await.unwrap();
    let id = |number: usize| format!("{number:064x}").parse::<RecordId>().unwrap();
    for (number, attempt) in
        [&[healthy; 7][..], &[waiting; 7], &overdue].concat().iter().enumerate()
    {
        records.begin(&id(number), *attempt, Existing::Keep, None).await.unwrap();
    }

    records.peek(&id(0)).await.unwrap();
    let gauge = async || {
        for (key, _, _, value) in recorder.snapshotter().snapshot().into_vec() {
            if let ("redlock_idempotency_unfinished", DebugValue::Gauge(count)) =
                (key.key().name(), value)
                && count.0 > 0.0
            {
                return Ok(count.0);
            }
        }
        Err("no count yet")
    };

    assert_eq!(eventually(HANG, "the first count", gauge).await, 4.0);
}
