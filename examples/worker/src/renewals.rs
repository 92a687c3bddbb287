//! The nightly job: queues an invoice for each subscription that is due. Every worker starts the job,
//! and one of them runs it.

use std::error::Error as _;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tower_redlock::once::{Failure, Once};

use crate::provider::Provider;
use crate::queue::Queue;

/// Runs the job of the current day at once, unless it is done, and then each job at midnight UTC.
pub async fn run_nightly(
    once: &Once,
    queue: &Queue,
    provider: &Provider,
    stopping: &CancellationToken,
) {
    // The time slot, in days since 1970. It is counted up, so that a late retry keeps its key.
    let mut day = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() / (24 * 60 * 60);
    let mut pause = Duration::ZERO;
    while stopping.run_until_cancelled(sleep(pause)).await.is_some() {
        match once.run(day, (), |_| renew(day, queue, provider)).await {
            Ok(()) => tracing::info!(day, "the renewals are queued"),
            Err(error) => {
                let cause = error.source().map(ToString::to_string);
                tracing::warn!(day, cause, "{error}");
                if let Some(delay) = error.retry_after() {
                    pause = delay;
                    continue;
                }
            }
        }
        day += 1;
        let midnight = UNIX_EPOCH + Duration::from_hours(24 * day);
        pause = midnight.duration_since(SystemTime::now()).unwrap_or_default();
    }
}

/// A rerun queues some invoices a second time. They have the same ids, so each is still charged once.
async fn renew(day: u64, queue: &Queue, provider: &Provider) -> Result<(), Failure> {
    for invoice in provider.renewals(day).await? {
        queue.send(&invoice).await?;
    }
    Ok(())
}
