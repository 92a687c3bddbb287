//! During a shutdown, times out a request body whose client has stopped sending.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes};
use http_body::{Frame, SizeHint};
use pin_project_lite::pin_project;
use tokio::time::{Sleep, sleep};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::transfers::Transfer;
use crate::read_body::ServiceStops;

/// The minimum time that an upload may pause during a shutdown, even if `max_request_wait` is
/// shorter. Without it, a complete upload could time out, because its body is briefly `Pending`
/// while the server reads it from the socket.
const MIN_SILENCE: Duration = Duration::from_secs(1);

pin_project! {
    /// A request body that fails if nothing arrives for `max_silence` after the server was asked to
    /// stop.
    pub(super) struct Upload {
        #[pin]
        body: Body,
        #[pin]
        stopped: WaitForCancellationFutureOwned,
        max_silence: Duration,
        // The timer for `max_silence`. It runs while the body is pending during a shutdown, and
        // each frame resets it.
        silence: Option<Pin<Box<Sleep>>>,
        // Makes a shutdown wait for this upload, which a task of the application may keep reading
        // after the response was sent.
        _transfer: Option<Transfer>,
    }
}

impl Upload {
    pub(super) fn new(
        body: Body,
        stopped: CancellationToken,
        max_request_wait: Duration,
        transfer: Option<Transfer>,
    ) -> Self {
        Self {
            body,
            stopped: stopped.cancelled_owned(),
            max_silence: max_request_wait.max(MIN_SILENCE),
            silence: None,
            _transfer: transfer,
        }
    }
}

impl http_body::Body for Upload {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = self.project();
        if let Poll::Ready(frame) = this.body.poll_frame(cx) {
            *this.silence = None;
            return Poll::Ready(frame);
        }
        ready!(this.stopped.poll(cx));
        let silence = this.silence.get_or_insert_with(|| Box::pin(sleep(*this.max_silence)));
        ready!(silence.as_mut().poll(cx));
        Poll::Ready(Some(Err(axum::Error::new(ServiceStops))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
