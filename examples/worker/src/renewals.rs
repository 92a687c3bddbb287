//! The nightly job: queues an invoice for each subscription that is due. Every worker starts the job,
//! and one of them runs it.

use std::error::Error as _;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tower_redlock::once::{ErrorKind, Failure, Once};

use crate::provider::Provider;
use crate::queue::Queue;

/// The number of days, including today, whose unfinished jobs are still run.
const CATCH_UP_DAYS: u64 = 7;

/// Returns the current day in UTC, in days since 1970.
pub fn today() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() / (24 * 60 * 60)
}

/// Tries each unfinished day of the last week in turn: at once, at each midnight UTC, and after the
/// delay of a failed day. So neither a failing day nor a restart causes a day to be skipped.
///
/// The days before `first_day` are left out. They have no records, so their jobs would run.
pub async fn run_nightly(
    once: &Once,
    first_day: u64,
    queue: &Queue,
    provider: &Provider,
    stopping: &CancellationToken,
) {
    let mut pause = Duration::ZERO;
    while stopping.run_until_cancelled(sleep(pause)).await.is_some() {
        let today = today();
        let oldest = first_day.max((today + 1).saturating_sub(CATCH_UP_DAYS));
        pause = Duration::MAX;
        for day in oldest..=today {
            // For a finished day, the call only reads the record.
            match once.run(day, (), |_| renew(day, queue, provider)).await {
                Ok(()) => tracing::info!(day, "the renewals are queued"),
                Err(error) if error.kind() == ErrorKind::Stopping => return,
                Err(error) => {
                    let cause = error.source().map(ToString::to_string);
                    tracing::warn!(day, cause, "{error}");
                    pause = pause.min(error.retry_after().unwrap_or(Duration::MAX));
                }
            }
        }
        let midnight = UNIX_EPOCH + Duration::from_hours(24 * (today + 1));
        pause = pause.min(midnight.duration_since(SystemTime::now()).unwrap_or_default());
    }
}

/// A rerun queues some invoices a second time. They have the same ids, so each is still charged once.
async fn renew(day: u64, queue: &Queue, provider: &Provider) -> Result<(), Failure> {
    for invoice in provider.renewals(day).await? {
        queue.send(&invoice).await?;
    }
    Ok(())
}
