//! The consumer: charges each invoice once, and acknowledges its message by the kind of error.

use std::error::Error as _;
use std::time::Duration;

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tower_redlock::once::{Context, ErrorKind, Failure, Once, not_done};

use crate::BoxError;
use crate::provider::{Charge, Invoice, Provider, State};
use crate::queue::{Message, Queue};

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
    let Some(invoice) = message.invoice() else {
        return queue.dead_letter(message, "the message has no valid invoice").await;
    };
    // The key is the invoice's id, because an invoice that is sent twice has two message ids.
    let error = match once.run(&invoice.id, (), |cx| charge(cx, provider, &invoice)).await {
        Ok(charge) if charge.cents != invoice.cents => {
            return queue.dead_letter(message, "the invoice has a charge of another amount").await;
        }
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
    match (error.kind(), error.retry_after()) {
        (ErrorKind::AlreadyDone, _) => queue.acknowledge(message).await,
        // The queue has one delay for all retries. If that is too early, `Once` refuses the call again.
        (ErrorKind::Stopping, _) | (_, Some(_)) => Ok(()),
        (_, None) => queue.dead_letter(message, &error.to_string()).await,
    }
}

/// Returns a paid or a declined charge. Both are stored, so a declined card is not tried again.
async fn charge(cx: Context, provider: &Provider, invoice: &Invoice) -> Result<Charge, Failure> {
    // An interrupted run may have charged the card. Without this lookup, a rerun charges it again.
    if cx.is_rerun()
        && let Some(earlier) = provider.find(cx.reference()).await.map_err(not_done)?
    {
        return match earlier.state {
            State::Pending => Err(not_done("the earlier charge is still pending")),
            State::Paid | State::Declined => Ok(earlier),
        };
    }
    // No `not_done` from here on: the card may be charged, even if the provider returns an error.
    let charge = provider.charge(cx.reference(), invoice).await?;
    match charge.state {
        State::Pending => Err("the charge is pending".into()),
        State::Paid | State::Declined => Ok(charge),
    }
}
