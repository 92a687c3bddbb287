//! Finishes the payments of buyers who have left.

use std::collections::HashMap;
use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use axum::BoxError;
use fastrand::Rng;
use futures_util::{FutureExt, StreamExt, stream};
use redlock_core::locks::{LeaseState, LostReason};
use tokio::time::{Instant, sleep, timeout};
use tower_redlock::Redlock;

use crate::{Order, Orders, Provider, TIME_LIMIT, finish_payment};

/// How long an instance rests after its own pass over the open payments. The other instances are
/// kept out only for the shorter [`HOLD`], so one of them runs the next pass. Otherwise an instance
/// that can't reach the provider could take every turn.
const REST: Duration = Duration::from_mins(5);
/// After an instance has taken its turn, the other instances skip their pass for this long.
const HOLD: Duration = Duration::from_mins(4);
/// The pause before an instance asks for a turn. It is random, so that no instance is always first.
const PAUSE_MILLIS: Range<u64> = 20_000..40_000;
const WARN_AFTER: Duration = Duration::from_hours(1);
const PAYMENTS_AT_ONCE: usize = 8;

/// Finishes open payments. **It may charge a buyer who has seen a 502,** however long ago that was.
#[must_use = "spawn `run`, or a buyer who leaves may be charged for an order that stays unpaid"]
pub struct Job<O, P> {
    redlock: Redlock,
    orders: O,
    provider: P,
    /// When this process first saw each reference that is still open.
    first_seen: HashMap<String, Instant>,
    rng: Rng,
}

impl<O: Orders, P: Provider> Job<O, P> {
    pub(crate) fn new(redlock: Redlock, orders: O, provider: P) -> Self {
        Self { redlock, orders, provider, first_seen: HashMap::new(), rng: Rng::new() }
    }

    /// Makes a pass over the open payments at once, and then about every five minutes, in turns
    /// with the other instances. Spawn this future on each instance. It may be dropped at any time.
    pub async fn run(mut self) {
        loop {
            if let Some(result) = self.take_turn().await {
                if let Err(error) = result {
                    tracing::error!(
                        error = error.to_string(),
                        "the job for open payments has failed, and will run again"
                    );
                }
                sleep(REST).await;
            }
            sleep(Duration::from_millis(self.rng.u64(PAUSE_MILLIS))).await;
        }
    }

    /// Tries each open payment once, unless another pass is running or an instance has taken its
    /// turn in the last four minutes. A shutdown cancels the pass, which is not an error.
    pub async fn run_once(&mut self) -> Result<(), BoxError> {
        self.take_turn().await.unwrap_or(Ok(()))
    }

    /// Runs a pass if it is this instance's turn. Returns `None` if the pass is left to another
    /// instance, because a lock is taken or because this instance is shutting down.
    async fn take_turn(&mut self) -> Option<Result<(), BoxError>> {
        let lock = |key: &'static str| self.redlock.lock(key).name(key).server_wait(TIME_LIMIT);
        let turn = lock("open-payments");
        let running = lock("open-payments-pass");
        let mut pass_lease = None;
        let take_turn = async {
            // The lock `turn` is released at once, and its `min_hold` keeps the other instances
            // out. The pass runs under a second lock without `min_hold`. A shutdown waits for work
            // under a lock with `min_hold`, and it should not wait for a whole pass.
            turn.min_hold(HOLD).await?.release().await;
            let pass = running.run(|lease| {
                pass_lease = Some(lease);
                self.pass()
            });
            pass.await
        };
        let result = take_turn.await;
        // If a shutdown stops the pass, the error says only that the lock was lost. The state of
        // the lease shows whether a shutdown was the reason.
        let state = pass_lease.map(|lease| lease.state());
        match result {
            Ok(result) => Some(result),
            Err(error) if error.is_contended() || error.is_closed() => None,
            Err(_) if state == Some(LeaseState::Lost(LostReason::Closed)) => None,
            Err(error) => Some(Err(error.into())),
        }
    }

    async fn pass(&mut self) -> Result<(), BoxError> {
        let mut open = contain(self.orders.open_orders()).await?;
        self.warn_of_old_payments(&open);
        // Shuffle the payments. In a fixed order, the same pending charges could use up the
        // provider's quota each time.
        self.rng.shuffle(&mut open);

        let orders = &self.orders;
        let provider = &self.provider;
        let finish = |(id, order): (i64, Order)| async move {
            if let Err(error) = contain(finish_payment(orders, provider, id, &order)).await {
                let reference = &order.payment.reference;
                tracing::warn!(
                    order = id,
                    reference,
                    error = error.to_string(),
                    "a payment is not finished, and will be tried again"
                );
            }
        };
        stream::iter(open).for_each_concurrent(PAYMENTS_AT_ONCE, finish).await;
        Ok(())
    }

    fn warn_of_old_payments(&mut self, open: &[(i64, Order)]) {
        let earlier = std::mem::take(&mut self.first_seen);
        for (id, order) in open {
            let reference = &order.payment.reference;
            let since = earlier.get(reference).copied().unwrap_or_else(Instant::now);
            if since.elapsed() >= WARN_AFTER {
                let hours = since.elapsed().as_secs() / 3600;
                tracing::warn!(
                    order = id,
                    reference,
                    hours,
                    "a payment stays open; look it up at the provider"
                );
            }
            self.first_seen.insert(reference.clone(), since);
        }
    }
}

/// Turns a hang or a panic into an error, so that the other payments and the next pass get their
/// turn.
async fn contain<T>(step: impl Future<Output = Result<T, BoxError>>) -> Result<T, BoxError> {
    match timeout(TIME_LIMIT, AssertUnwindSafe(step).catch_unwind()).await {
        Ok(Ok(result)) => result,
        Ok(Err(_)) => Err("a call has panicked".into()),
        Err(_) => Err(format!("no answer within {TIME_LIMIT:?}").into()),
    }
}
