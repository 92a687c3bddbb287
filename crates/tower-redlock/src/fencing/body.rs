//! Checks the fencing token again at the end of a request body.
//!
//! A server calls its service as soon as the head of a request has arrived. The body may follow
//! much later, when the next holder of the lock has already written.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body as _, Frame, SizeHint};
use parking_lot::Mutex;

use super::check::Check;
use crate::lock::{RequestBody, error_for_reader};
use crate::rejection::Rejection;
use crate::{BoxError, BoxFuture};

/// Holds the rejection if the check at the end of the body has failed, so that the layer can
/// replace the handler's response with it.
pub(super) struct Refusal(Option<Arc<Mutex<Option<Rejection>>>>);

impl Refusal {
    pub(super) fn take(self) -> Option<Rejection> {
        self.0?.lock().take()
    }
}

/// Wraps a body, so that `check` runs again when the body ends. If the check fails, the body yields
/// an error instead of ending. An empty body, or one without a `check`, is returned unchanged.
pub(super) fn check_at_end(
    body: RequestBody,
    check: Option<Check>,
    is_grpc: bool,
) -> (RequestBody, Refusal) {
    let Some(check) = check else { return (body, Refusal(None)) };
    if body.is_end_stream() {
        return (body, Refusal(None));
    }
    let refusal = Arc::default();
    let body = RequestBody::new(CheckedAtEnd {
        rest: Some(body),
        is_grpc,
        last: None,
        check: Some(Box::pin(async move { check.run().await })),
        refusal: Arc::clone(&refusal),
    });
    (body, Refusal(Some(refusal)))
}

struct CheckedAtEnd {
    /// `None` once the body has ended.
    rest: Option<RequestBody>,
    is_grpc: bool,
    /// The last frame, which is held back until the check has passed. Checking after that frame
    /// would be too late, because a reader that knows the length of the body may never poll again.
    last: Option<Frame<Bytes>>,
    /// `None` once the check has run.
    check: Option<BoxFuture<Result<(), Rejection>>>,
    refusal: Arc<Mutex<Option<Rejection>>>,
}

impl http_body::Body for CheckedAtEnd {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let is_grpc = self.is_grpc;
        if let Some(rest) = &mut self.rest {
            let polled = Pin::new(&mut *rest).poll_frame(cx);
            // If a gRPC client cancels its stream, tonic would report that error to the handler as
            // a normal end of the stream. But the check does not run after an error, so the body
            // must not look complete. `error_for_reader` prevents this.
            let polled = polled.map_err(|error| error_for_reader(error, is_grpc));
            match ready!(polled).transpose()? {
                Some(frame) if frame.is_data() && !rest.is_end_stream() => {
                    return Poll::Ready(Some(Ok(frame)));
                }
                last => self.last = last,
            }
            self.rest = None;
        }
        let Some(check) = &mut self.check else { return Poll::Ready(None) };
        let checked = ready!(check.as_mut().poll(cx));
        self.check = None;
        let last = self.last.take();
        if let Err(rejection) = checked {
            *self.refusal.lock() = Some(rejection.clone());
            return Poll::Ready(Some(Err(rejection.into())));
        }
        Poll::Ready(last.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.check.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        let waiting = self.last.as_ref().and_then(Frame::data_ref).map_or(0, Bytes::len);
        let rest = self.rest.as_ref();
        rest.map_or_else(|| SizeHint::with_exact(waiting as u64), RequestBody::size_hint)
    }
}
