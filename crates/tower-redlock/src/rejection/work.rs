//! Finds out whether the handler of a request has done any work.
//!
//! A handler whose first lock is refused has done none. Its error response gets the [`Mark`] for that, even if the
//! application has built the response from its own error type.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

use http::{Response, StatusCode};
use parking_lot::Mutex;

use super::{Mark, Rejection, RejectionKind};

/// What is known about the work of one request. The `IdempotencyLayer` inserts it into each request that it records. The
/// lock layers below and their rejections report to it.
#[derive(Clone, Default)]
pub(crate) struct Work(Arc<Mutex<Known>>);

#[derive(Default)]
struct Known {
    /// The last lock that the handler asked for was its first one, and was refused.
    is_refused: bool,
    /// A rejection of this request was marked with [`Rejection::after_work`].
    is_done: bool,
}

impl Work {
    /// Notes that the handler asks for a lock in its body, so an earlier refusal has not stopped it.
    pub(crate) fn goes_on(&self) {
        self.0.lock().is_refused = false;
    }

    /// Notes the rejection of the handler's first lock.
    pub(crate) fn refused(&self, rejection: &Rejection) {
        self.0.lock().is_refused = rejection.nothing_done;
    }

    pub(super) fn done(&self) {
        self.0.lock().is_done = true;
    }

    /// Runs the handler, and marks its response if that reports the refusal. Each layer calls this, and the one that is
    /// nearest to the handler decides, because the others also wait for the release of its locks.
    pub(crate) async fn watch<B, E>(
        &self,
        handler: impl Future<Output = Result<Response<B>, E>>,
    ) -> Result<Response<B>, E> {
        let mut handler = pin!(handler);
        // The handler may have ignored the rejection and called another service.
        let mut waited_after = false;
        let handled = poll_fn(|cx| {
            // Before the poll, because another task of the handler may have asked for the lock.
            waited_after |= self.0.lock().is_refused;
            handler.as_mut().poll(cx)
        });
        let mut response = handled.await?;
        let is_refused = {
            let mut known = self.0.lock();
            std::mem::take(&mut known.is_refused) && !known.is_done
        };
        let (status, extensions) = (response.status(), response.extensions());
        let grpc = response.headers().get("grpc-status");
        let is_error = status.as_u16() >= 400 || grpc.is_some_and(|status| status != "0");
        // The response of a rejection tells by itself whether work was done.
        let is_decided =
            extensions.get::<RejectionKind>().is_some() || extensions.get::<Mark>().is_some();
        if !is_refused || !is_error || is_decided {
            return Ok(response);
        }
        if waited_after && status != StatusCode::LOCKED {
            tracing::warn!(
                status = status.as_u16(),
                "a handler continued after its lock was refused and then failed, so the error is stored and replayed to retries; if the handler did no work, return the error with `PendingRecord::discard`"
            );
        } else {
            Mark::NothingDone.set(&mut response);
        }
        Ok(response)
    }
}
