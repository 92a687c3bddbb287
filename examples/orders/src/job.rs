//! Finishes the payments of buyers who have left.

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use axum::BoxError;
use futures_util::{FutureExt, StreamExt, stream};
use redlock_core::Redlock;
use tokio::time::{Instant, sleep, timeout};

use crate::{OpenOrders, Order, Provider, TIME_LIMIT, finish_payment};

const PERIOD: Duration = Duration::from_secs(5 * 60);
/// The other instances skip their pass during this time.
const HOLD: Duration = Duration::from_secs(4 * 60);
const WARN_AFTER: Duration = Duration::from_secs(60 * 60);
const PAYMENTS_AT_ONCE: usize = 8;

/// Finishes open payments. **It may charge a buyer who has seen a 502,** however long ago that was.
#[must_use = "spawn `run`, or a buyer who leaves may be charged for an order that stays unpaid"]
pub struct Job<O, P> {
    redlock: Redlock,
    orders: O,
    provider: P,
    /// When this process first saw each reference that is still open.
    first_seen: HashMap<String, Instant>,
}

impl<O: OpenOrders, P: Provider> Job<O, P> {
    pub(crate) fn new(redlock: Redlock, orders: O, provider: P) -> Self {
        Self { redlock, orders, provider, first_seen: HashMap::new() }
    }

    /// Makes a pass at once, and then every five minutes. Spawn it on each instance. It may be dropped at any time.
    pub async fn run(mut self) {
        loop {
            if let Err(error) = self.run_once().await {
                tracing::error!(%error, "the job for open payments has failed, and will run again");
            }
            sleep(PERIOD).await;
        }
    }

    /// Tries each open payment once, unless another pass is running or began in the last four minutes.
    pub async fn run_once(&mut self) -> Result<(), BoxError> {
        let lock = self.redlock.lock("open-payments").name("open-payments");
        match lock.min_hold(HOLD).server_wait(TIME_LIMIT).run(|_lease| self.pass()).await {
            Err(error) if error.is_contended() || error.is_closed() => Ok(()),
            result => result?,
        }
    }

    async fn pass(&mut self) -> Result<(), BoxError> {
        let open = contain(self.orders.open_orders()).await?;
        self.warn_of_old_payments(&open);

        let (orders, provider) = (&self.orders, &self.provider);
        let finish = |(id, order): (i64, Order)| async move {
            if let Err(error) = contain(finish_payment(orders, provider, id, &order)).await {
                let reference = &order.payment.reference;
                tracing::warn!(order = id, reference, %error, "a payment is not finished, and will be tried again");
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

/// Turns a hang or a panic into an error, so that the other payments and the next pass get their turn.
async fn contain<T>(step: impl Future<Output = Result<T, BoxError>>) -> Result<T, BoxError> {
    match timeout(TIME_LIMIT, AssertUnwindSafe(step).catch_unwind()).await {
        Ok(Ok(result)) => result,
        Ok(Err(_)) => Err("a call has panicked".into()),
        Err(_) => Err(format!("no answer within {TIME_LIMIT:?}").into()),
    }
}
