//! Whether the handler of a request has done any work, and what [becomes of its record](verdict) for that reason.
//!
//! A handler whose first lock is refused has done none. Its error response gets the [`Mark`] for that, even if the
//! application has built the response from its own error type. A handler that says when its work begins is believed instead.

mod mark;
pub(crate) mod verdict;

use std::future::poll_fn;
use std::mem;
use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use http::{Response, StatusCode};
use parking_lot::Mutex;

pub(crate) use self::mark::Mark;
use crate::grpc;

/// What is known about the work of one request. The `IdempotencyLayer` inserts it into each request that it records. The
/// lock layers below and their rejections report to it.
#[derive(Clone)]
pub(crate) struct Work {
    known: Arc<Mutex<Known>>,
    /// The client takes each 4xx as final, also a 4xx of a layer below.
    pub(crate) needs_503: bool,
}

/// An extension of the rejection for a lock that the handler has asked a `Redlock` for, without its scope.
#[derive(Clone, Copy)]
pub(crate) struct OwnLockAskedAt(pub(crate) Instant);

/// What the handler has said about its work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    /// Nothing, so it may not have run at all.
    Unaware,
    /// It has asked for an earlier attempt, so its response takes that attempt into account.
    Aware,
    /// It has called `begin_work`, and not `finish`.
    Begun,
    Finished,
}

impl Progress {
    fn has_begun(self) -> bool {
        matches!(self, Self::Begun | Self::Finished)
    }
}

#[derive(Default)]
struct Known {
    /// What an `IdempotencyLayer` around this one knows. The handler reports only to the nearest layer.
    outer: Option<Arc<Mutex<Self>>>,
    /// The handler has asked for an earlier attempt.
    is_aware: bool,
    /// An `IdempotencyLayer` below has taken the request on, and has not removed its attempt.
    is_recorded_below: bool,
    /// The handler has said that its work has begun, so no refusal means that nothing was done.
    has_begun: bool,
    /// The number of times that the handler has begun its work and not finished it.
    unfinished: usize,
    /// The last lock that the handler asked for was its first one, and was refused.
    is_refused: bool,
    /// A rejection of this request was marked with `Rejection::after_work`.
    is_done: bool,
    /// An argument of the handler is waiting for its lock.
    is_locking: bool,
    /// The handler has asked for a lock in its body. An argument is refused before the handler begins.
    has_asked: bool,
    /// The response says that nothing was done, although the handler had waited for something before its lock.
    has_waited_before: bool,
}

impl Work {
    pub(crate) fn new(needs_503: bool, outer: Option<&Self>) -> Self {
        let outer = outer.map(|outer| Arc::clone(&outer.known));
        outer.iter().for_each(|outer| outer.lock().is_recorded_below = true);
        Self { known: Arc::new(Mutex::new(Known { outer, ..Known::default() })), needs_503 }
    }

    /// Records that the layer has removed the attempt of this request.
    pub(crate) fn set_removed(&self) {
        let outer = self.known.lock().outer.take();
        outer.iter().for_each(|outer| outer.lock().is_recorded_below = false);
    }

    pub(crate) fn is_recorded_below(&self) -> bool {
        self.known.lock().is_recorded_below
    }

    pub(crate) fn begin(&self) {
        let mut known = self.known.lock();
        known.has_begun = true;
        known.unfinished += 1;
    }

    pub(crate) fn finish(&self) {
        let mut known = self.known.lock();
        known.unfinished = known.unfinished.saturating_sub(1);
    }

    /// Records that the handler knows of an earlier attempt, if there is one.
    pub(crate) fn set_aware(&self) {
        self.known.lock().is_aware = true;
    }

    pub(crate) fn progress(&self) -> Progress {
        match *self.known.lock() {
            Known { unfinished: 1.., .. } => Progress::Begun,
            Known { has_begun: true, .. } => Progress::Finished,
            Known { is_aware: true, .. } => Progress::Aware,
            _ => Progress::Unaware,
        }
    }

    /// Records that the handler asks for a lock in its body, so an earlier refusal has not stopped it.
    pub(crate) fn goes_on(&self) {
        let mut known = self.known.lock();
        (known.is_refused, known.has_asked) = (false, true);
    }

    /// Records whether an argument waits for its lock, which is no work.
    #[cfg(feature = "axum")]
    pub(crate) fn set_locking(&self, is_locking: bool) {
        self.known.lock().is_locking = is_locking;
    }

    /// Returns whether a retry will repeat something that the handler has waited for, which may have been work.
    pub(crate) fn has_waited_before_its_lock(&self) -> bool {
        self.known.lock().has_waited_before
    }

    /// Records the rejection of the handler's first lock.
    pub(crate) fn refused(&self, is_before_work: bool) {
        self.known.lock().is_refused = is_before_work;
    }

    pub(crate) fn done(&self) {
        self.known.lock().is_done = true;
    }

    fn is_status_of_refusal(&self, status: StatusCode) -> bool {
        status == StatusCode::LOCKED
            || (self.needs_503 && status == StatusCode::SERVICE_UNAVAILABLE)
    }

    /// Runs the handler, and marks its response if that reports the refusal. Each layer calls this, and the one that is
    /// nearest to the handler decides, because the others also wait for the release of its locks.
    pub(crate) async fn watch<B, E>(
        &self,
        handler: impl Future<Output = Result<Response<B>, E>>,
        is_rejection: fn(&Response<B>) -> bool,
    ) -> Result<Response<B>, E> {
        let mut handler = pin!(handler);
        // After the rejection, the handler may have ignored it and called another service.
        let (mut waited_before, mut waited_after) = (false, false);
        let mut first_wait = None;
        let handled = poll_fn(|cx| {
            // Before the poll, because another task of the handler may have asked for the lock.
            waited_after |= self.known.lock().is_refused;
            let polled = handler.as_mut().poll(cx);
            let known = self.known.lock();
            if polled.is_pending() && !known.is_locking {
                waited_before |= !known.has_asked;
                first_wait.get_or_insert_with(Instant::now);
            }
            polled
        });
        let mut response = handled.await?;
        let mut known = self.known.lock();
        let own_lock = response.extensions_mut().remove::<OwnLockAskedAt>();
        if known.has_begun {
            return Ok(response);
        }
        if let Some((OwnLockAskedAt(asked_at), first_wait)) = own_lock.zip(first_wait) {
            let runs_again = response.extensions().get() == Some(&Mark::NothingDone);
            known.has_waited_before = runs_again && first_wait < asked_at;
        }
        let grpc = response.headers().get(grpc::STATUS);
        let status = response.status();
        let is_error = status.as_u16() >= 400 || grpc.is_some_and(|status| status != "0");
        if !mem::take(&mut known.is_refused) || known.is_done || !is_error {
            return Ok(response);
        }
        let mark = response.extensions().get::<Mark>().copied();
        let runs_again = if is_rejection(&response) {
            // The response of a rejection tells by itself whether work was done.
            mark == Some(Mark::NothingDone)
        } else if mark.is_some() {
            // The handler has decided.
            return Ok(response);
        } else if waited_after && !self.is_status_of_refusal(status) {
            drop(known);
            tracing::warn!(
                status = status.as_u16(),
                "a handler continued after its lock was refused and then failed, so the error may be stored and replayed to retries; if the handler did no work, return the error with `PendingRecord::discard`"
            );
            return Ok(response);
        } else {
            Mark::NothingDone.set(&mut response);
            true
        };
        known.has_waited_before |= runs_again && waited_before && known.has_asked;
        Ok(response)
    }
}
