//! The consumer: charges each invoice once, and acknowledges its message by the kind of error.

use std::error::Error as _;
use std::fmt;
use std::time::Duration;

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tower_redlock::once::{Context, ErrorKind, Failure, Once, not_done};

use crate::BoxError;
use crate::provider::{Charge, Invoice, Provider, State};
use crate::queue::{Message, Queue};

/// The number of runs after which an invoice whose charge keeps failing goes to the dead letters.
/// Runs that find a pending charge, or whose lookup fails, are not counted.
const MAX_RUNS: u32 = 3;

/// A failure of the work that sends its message to the dead letters, although a rerun is allowed.
#[derive(Debug)]
struct NeedsOperator(String);

impl fmt::Display for NeedsOperator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for NeedsOperator {}

pub async fn consume(
    once: &Once,
    queue: &Queue,
    provider: &Provider,
    stopping: &CancellationToken,
) {
    let mut cursor = String::from("0");
    while !stopping.is_cancelled() {
        let messages = queue.fetch(&mut cursor).await.unwrap_or_else(|error| {
            tracing::error!(error = error.to_string(), "the queue can't be read");
            Vec::new()
        });
        if messages.is_empty() {
            stopping.run_until_cancelled(sleep(Duration::from_secs(1))).await;
        }
        for message in messages {
            if let Err(error) = handle(once, queue, provider, &message).await {
                tracing::error!(error = error.to_string(), "a message stays in the queue");
            }
        }
    }
}

/// A message that is neither acknowledged nor dead-lettered is delivered again.
async fn handle(
    once: &Once,
    queue: &Queue,
    provider: &Provider,
    message: &Message,
) -> Result<(), BoxError> {
    if queue.is_postponed(message).await? {
        return Ok(());
    }
    let Some(invoice) = message.invoice() else {
        return queue.dead_letter(message, "the message has no valid invoice").await;
    };
    // The key has the invoice's id, because an invoice that is sent twice has two message ids.
    // A decline is stored, so each new try of the card needs a new key.
    let key = format!("{}/{}", invoice.id, invoice.declines);
    let input = (&invoice.customer, invoice.cents);
    let error = match once.run(key, input, |cx| charge(cx, provider, &invoice)).await {
        // Update your own tables here, in a way that is safe to repeat. After a crash at this point,
        // the next delivery gets the stored charge, and runs this code again.
        Ok(charge) => {
            tracing::info!(invoice = invoice.id, state = ?charge.state, "acknowledging a message");
            return queue.acknowledge(message).await;
        }
        Err(error) => error,
    };
    let cause = error.source().map(ToString::to_string);
    tracing::warn!(invoice = invoice.id, cause, "{error}");
    if let Some(NeedsOperator(reason)) = error.source().and_then(|cause| cause.downcast_ref()) {
        return queue.dead_letter(message, reason).await;
    }
    match (error.kind(), error.retry_after()) {
        (ErrorKind::Stopping, _) => Ok(()),
        (_, Some(delay)) => queue.postpone(message, delay).await,
        // This includes `KeyReused` and `AlreadyDone`.
        (_, None) => queue.dead_letter(message, &error.to_string()).await,
    }
}

/// Returns a paid or a declined charge. Both are stored, so a duplicate tries no card again.
async fn charge(cx: Context, provider: &Provider, invoice: &Invoice) -> Result<Charge, Failure> {
    // An interrupted run may have charged the card. Without this lookup, a rerun charges it again.
    if cx.is_rerun()
        && let Some(earlier) = provider.find(cx.reference()).await.map_err(not_done)?
    {
        if earlier.customer != invoice.customer || earlier.cents != invoice.cents {
            let reason = "the charge with this reference has another customer or amount";
            return Err(not_done(NeedsOperator(reason.into())));
        }
        return match earlier.state {
            State::Pending => Err(not_done("the earlier charge is still pending")),
            State::Paid | State::Declined => Ok(earlier),
        };
    }
    // No `not_done` from here on: the card may be charged, even if the provider returns an error.
    let charge = match provider.charge(cx.reference(), invoice).await {
        Ok(charge) => charge,
        Err(error) if cx.run_number() < MAX_RUNS => return Err(error.into()),
        // The record stays interrupted, so a dead letter that is sent again gets one more rerun.
        Err(error) => {
            let reason = format!("run {} of the charge has failed: {error}", cx.run_number());
            return Err(NeedsOperator(reason).into());
        }
    };
    match charge.state {
        State::Pending => Err("the charge is pending".into()),
        State::Paid | State::Declined => Ok(charge),
    }
}
