//! Finishes interrupted payments without a request of the client.
//!
//! A process that dies after a charge and before its booking leaves the payment in progress. A
//! retry by the client finishes the payment. If no retry arrives, the recovery finishes it, under
//! the same lock as a request. If the provider has no charge yet, the recovery sends it, so an
//! abandoned payment also ends as charged or declined.

use std::error::Error;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tower_redlock::idempotency::Recovery;
use tower_redlock::records::RecordId;

use crate::app::App;
use crate::payments::charge;
use crate::provider::DemoHeaders;
use crate::store::{Payment, in_time, payment_of};

/// The number of payments that are finished concurrently, so that a slow payment does not delay the
/// others.
const MAX_CONCURRENT: usize = 10;

/// Finishes interrupted payments at once, and again after each `interval`. The future never ends,
/// and may be dropped at any time.
pub(crate) async fn recover(app: &App, interval: Duration) {
    let recovery = app.handle_once().recovery();
    loop {
        // The search uses the table of payments, because other routes and services may share the
        // table of records.
        let payments = app.store.payments_in_progress().await.unwrap_or_else(|error| {
            tracing::warn!(
                error = error.to_string(),
                "can't read the interrupted payments; the recovery will try again"
            );
            Vec::new()
        });
        let finish = async |id| {
            if let Err(error) = recover_payment(app, &recovery, id).await {
                tracing::warn!(
                    error = error.to_string(),
                    %id,
                    "can't finish an interrupted payment; the recovery will try again"
                );
            }
        };
        stream::iter(payments).for_each_concurrent(MAX_CONCURRENT, finish).await;
        tokio::time::sleep(interval).await;
    }
}

async fn recover_payment(
    app: &App,
    recovery: &Recovery,
    id: RecordId,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    // ANCHOR: recover
    // The recovery takes the lock of the request, and calls `charge` as a retry does.
    // It gets `None` if the request is still running, or has finished.
    let Some(attempt) = recovery.lock(&id).await? else { return Ok(()) };
    let payment = in_time(payment_of(&app.store.pool, id)).await?;
    let Some(payment) = payment.filter(Payment::is_in_progress) else { return Ok(()) };
    let charged = tokio::select! {
        biased;
        reason = attempt.lease().lost() => return Err(format!("the lock was lost: {reason}").into()),
        charged = charge(app, attempt.record(), payment, DemoHeaders::default()) => charged,
    };
    // ANCHOR_END: recover
    charged.map_err(|problem| problem.detail)?;
    tracing::info!(%id, "finished an interrupted payment");
    Ok(())
}
