//! Checks the token again at the end of a request body.
//!
//! A server calls its service as soon as the head of a request has arrived. The body may follow
//! much later, when the next holder of the lock has already written.

use std::any::Any;
use std::mem;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::{Body, Bytes};
use http_body::{Body as _, Frame, SizeHint};
use parking_lot::Mutex;

use super::check::Check;
use crate::rejection::Rejection;
use crate::{BoxError, BoxFuture};

/// Receives the rejection if the check at the end of a body fails.
pub(super) struct Refusal(Option<Arc<Mutex<Option<Rejection>>>>);

impl Refusal {
    pub(super) fn take(self) -> Option<Rejection> {
        self.0?.lock().take()
    }
}

/// Makes a body fail instead of ending if the check fails then. Only an axum `Body` is wrapped,
/// because wrapping any other body would change the type that the inner service gets.
pub(super) fn check_at_end<B: 'static>(mut body: B, check: Option<Check>) -> (B, Refusal) {
    let refusal = match (<dyn Any>::downcast_mut::<Body>(&mut body), check) {
        (Some(body), Some(check)) if !body.is_end_stream() => wrap(body, check),
        _ => Refusal(None),
    };
    (body, refusal)
}

fn wrap(body: &mut Body, check: Check) -> Refusal {
    let refusal = Arc::default();
    let check = Box::pin(async move { check.run().await });
    *body = Body::new(CheckedAtEnd {
        rest: Some(mem::take(body)),
        last: None,
        check: Some(check),
        refusal: Arc::clone(&refusal),
    });
    Refusal(Some(refusal))
}

struct CheckedAtEnd {
    /// `None` once the body has ended.
    rest: Option<Body>,
    /// The last frame, which waits for the check. A reader that knows the length of the body may
    /// never ask for more.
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
        if let Some(rest) = &mut self.rest {
            // axum recognizes the error of a size limit only if it is wrapped at most twice.
            let polled = Pin::new(&mut *rest).poll_frame(cx).map_err(axum::Error::into_inner);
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
        self.rest.as_ref().map_or_else(|| SizeHint::with_exact(waiting as u64), Body::size_hint)
    }
}
