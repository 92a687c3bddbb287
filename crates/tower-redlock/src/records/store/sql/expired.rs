//! Deletes expired records while the store gets requests.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};

use super::pool::Pool;
use super::row;
use super::run::StoreState;
use crate::BoxError;

/// The minimum and maximum number of records that one statement deletes. With SQLite, requests and
/// the cleanup share one connection. Large batches would delay requests, and with only small
/// batches the cleanup would fall behind.
const BATCH_SIZES: (i64, i64) = (100, 3_200);

/// The batch size doubles after a `DELETE` that took less than this time, and halves after a
/// `DELETE` that took longer.
const TARGET_DURATION: Duration = Duration::from_secs(1);

/// The time limit for one statement.
const BATCH_WAIT: Duration = Duration::from_secs(30);

/// The pause after each `DELETE`, as a multiple of its duration. With a factor of 9, the cleanup is
/// active for at most a tenth of the time.
const PAUSE_FACTOR: u32 = 9;

/// Starts a cleanup if one is due.
pub(super) fn delete_sometimes(pool: &Pool, state: &Arc<StoreState>) {
    state.cleanup.lock().start_if_due(|| delete(pool.clone(), Arc::downgrade(state)));
}

/// Deletes the expired records in batches, with pauses that leave most of the database's time to
/// requests.
async fn delete(pool: Pool, state: Weak<StoreState>) -> Result<(), BoxError> {
    let now = row::now()?;
    let (smallest, largest) = BATCH_SIZES;
    let mut batch = smallest;
    while let Some(state) = state.upgrade() {
        let started = Instant::now();
        let deletes = pool.run(&state, row::delete_expired(now, batch));
        let deleted = timeout(BATCH_WAIT, deletes).await??.changed;
        drop(state);
        if deleted == 0 {
            break;
        }
        let took = started.elapsed();
        let adapted = if took < TARGET_DURATION { 2 * batch } else { batch / 2 };
        batch = adapted.clamp(smallest, largest);
        sleep(took * PAUSE_FACTOR).await;
    }
    Ok(())
}
