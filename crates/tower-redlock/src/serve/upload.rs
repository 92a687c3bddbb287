//! Ends an upload whose client is silent during a shutdown.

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

/// The silence that is allowed however short `max_request_wait` is. Even a body that the client has
/// sent completely is pending while the server reads it from the socket.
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
        // Runs while the body is pending during a shutdown. Each frame resets it.
        silence: Option<Pin<Box<Sleep>>>,
        // An upload can go on after its response, in a task of the application.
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
