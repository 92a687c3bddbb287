//! Waits until the inner service is ready, for example behind a concurrency limit. The time limit of
//! the layer's keys begins only then, so that a queue uses up none of a handler's time.

use std::future::{pending, poll_fn};
use std::task::Poll;

use redlock_core::locks::LostReason;

use super::scope::{LockScope, ScopeOwner};
use super::shutdown::ServerStops;
use super::timer::sleep;
use super::watch::Erased;
use crate::Boundary;
use crate::rejection::Rejection;

/// Waits until the inner service is `ready`. Fails if the handler must not begin.
pub(super) fn until_ready<'a>(
    owner: &'a ScopeOwner,
    ready: Erased<'a>,
) -> Boundary<'a, Result<(), Rejection>> {
    Box::pin(async move {
        tokio::select! {
            biased;
            () = ready => {}
            // Most services are ready at once, so the timers are boxed when they are needed.
            rejection = async { Box::pin(end_of_wait(owner)).await } => return Err(rejection),
        }
        let mut held = owner.scope().held();
        // Even with `Lost::Continue`, a handler never begins without its lock.
        if let Some(reason) = held.lost() {
            return Err(lost(reason));
        }
        if let Some(max_hold) = owner.settings().max_hold {
            held.begin_max_hold(max_hold);
        }
        Ok(())
    })
}

async fn end_of_wait(owner: &ScopeOwner) -> Rejection {
    let scope = owner.scope();
    tokio::select! {
        biased;
        reason = owner.lost() => lost(reason),
        () = server_stops(scope) => Rejection::closing(),
        _ = scope.settings().state.registry.shutdown.closing.wait() => Rejection::closing(),
        () = client_has_left(scope) => Rejection::closing(),
        () = limit(scope) => lost(LostReason::MaxHold),
    }
}

async fn server_stops(scope: &LockScope) {
    let server = scope.held().server.clone();
    let Some(ServerStops(stop)) = server else { return pending().await };
    stop.wait().await;
}

/// Resolves once an outer layer has moved the request to a task, which polls it at once. A handler
/// that began later would have only the rest of that layer's time.
async fn client_has_left(scope: &LockScope) {
    poll_fn(|_| if scope.deadline().is_some() { Poll::Ready(()) } else { Poll::Pending }).await;
}

/// Resolves when a request has held the layer's keys for `max_hold`.
async fn limit(scope: &LockScope) {
    let has_keys = scope.held().has_begun();
    match scope.settings().max_hold {
        Some(max_hold) if has_keys => sleep(max_hold).await,
        _ => pending().await,
    }
}

fn lost(reason: LostReason) -> Rejection {
    Rejection::lost(reason).before_the_handler()
}
