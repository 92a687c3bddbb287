//! A request's wait for a lock or a place, during which the time limits of its layers stand still.

use std::future::{pending, poll_fn};
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use super::LockScope;
use crate::lock::timer::sleep;
use crate::rejection::Rejection;

/// What a request waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::lock) enum Wait {
    /// The inner service, which may be behind a concurrency limit.
    Place,
    /// The lock of a layer or an argument, with the `wait` of its layer.
    Lock(Duration),
    /// The first lock that the handler takes itself. The handler may have done work before.
    LockOfHandler,
}

impl Wait {
    /// A handler that began long after its client had left would have only the rest of its time.
    fn ends_with_client(self) -> bool {
        match self {
            Self::Place => true,
            Self::Lock(wait) => !wait.is_zero(),
            Self::LockOfHandler => false,
        }
    }
}

/// The limit of one layer, which runs again when this value is dropped.
struct Paused<'s> {
    scope: &'s LockScope,
    /// The number of guards before the wait. A lock that the wait adds has its own limit.
    guards: usize,
    may_wait: Duration,
}

impl<'s> Paused<'s> {
    fn new(scope: &'s LockScope, wait: Wait) -> Option<Self> {
        let mut held = scope.held();
        let pause = held.limit.as_mut()?.pause(wait == Wait::LockOfHandler)?;
        held.guards().for_each(|guard| guard.begin_max_hold(pause.may_hold));
        Some(Self { scope, guards: held.guards().count(), may_wait: pause.may_wait })
    }
}

impl Drop for Paused<'_> {
    fn drop(&mut self) {
        let mut held = self.scope.held();
        let Some(limit) = &mut held.limit else { return };
        let left = limit.resume();
        held.guards().take(self.guards).for_each(|guard| guard.begin_max_hold(left));
    }
}

impl LockScope {
    /// Awaits `waiting` while the limits of this layer and the outer ones stand still. Fails with a
    /// logged rejection if the request has waited as long as one of them, or its client has left.
    pub(in crate::lock) async fn outside_of_limits<T>(
        &self,
        wait: Wait,
        waiting: Pin<&mut (impl Future<Output = Result<T, Rejection>> + Send)>,
    ) -> Result<T, Rejection> {
        let paused: Vec<_> =
            self.and_outer().filter_map(|scope| Paused::new(scope, wait)).collect();
        let may_wait = paused.iter().map(|paused| paused.may_wait).min();
        let rejection = tokio::select! {
            biased;
            result = waiting, if may_wait != Some(Duration::ZERO) => return result,
            () = self.client_leaves(), if wait.ends_with_client() => Rejection::closing(),
            () = end_of(may_wait) => Rejection::waited_too_long(),
        };
        Err(self.reject_lost(rejection))
    }

    /// Resolves once a layer has moved the request to a task, which polls it at once. A wait in the
    /// task of an inner `Detach` layer may miss that, and then goes on, as that policy allows.
    async fn client_leaves(&self) {
        poll_fn(|_| if self.left_at().is_some() { Poll::Ready(()) } else { Poll::Pending }).await;
    }
}

async fn end_of(may_wait: Option<Duration>) {
    match may_wait {
        // Most requests have no limit here, so the timer is boxed when it is needed.
        Some(may_wait) => Box::pin(sleep(may_wait)).await,
        None => pending().await,
    }
}
