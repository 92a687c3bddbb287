//! Buffers the request body for a `Locked` argument that is extracted twice: once to learn its
//! keys, and again under the lock. The second extraction can then read the same body as the first.

use std::mem;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::{Body, Bytes};
use axum::extract::Request;
use http::HeaderMap;
use http::request::Parts;
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;

use crate::BoxError;

/// The maximum number of bytes that are buffered for the second extraction. This is axum's default
/// body limit, 2 MiB.
const MAX_REPLAYED: usize = 2 << 20;

type Polled = Poll<Option<Result<Frame<Bytes>, BoxError>>>;

/// A request that is extracted twice.
pub(super) struct Replay {
    // Boxed, so that the request head does not enlarge the future of every `Locked` argument.
    parts: Box<Parts>,
    body: Recording,
}

impl Replay {
    /// Returns the request for the first extraction, and the `Replay` that records what is read of
    /// its body. The request gets a copy of the head, because an extractor may cache its result in
    /// the extensions or remove a value from them, and the second extraction must see neither
    /// change.
    pub(super) fn begin(request: Request) -> (Request, Self) {
        let (parts, rest) = request.into_parts();
        let recorded = Recorded { rest, ..Recorded::default() };
        let body = Recording(Arc::new(Mutex::new(Some(recorded))));
        let first = Request::from_parts(parts.clone(), Body::new(body.clone()));
        (first, Self { parts: Box::new(parts), body })
    }

    /// Returns the request for the second extraction, or `None` if the first extraction has read
    /// more than [`MAX_REPLAYED`] bytes.
    pub(super) fn into_request(self) -> Option<Box<Request>> {
        let recorded = self.body.0.lock().take()?;
        if recorded.is_too_large {
            return None;
        }
        Some(Box::new(Request::from_parts(*self.parts, Body::new(recorded))))
    }
}

/// The body for the first extraction, which records each frame that it yields. The `Option` becomes
/// `None` when the second extraction takes the recorded body.
#[derive(Clone)]
struct Recording(Arc<Mutex<Option<Recorded>>>);

/// The body for the second extraction. It yields what the first extraction has read, and then the
/// unread rest of the original body.
#[derive(Default)]
struct Recorded {
    /// The bytes that were read so far. They are copied, because keeping many tiny frames would
    /// take far more memory than their bytes.
    data: Vec<u8>,
    trailers: Option<HeaderMap>,
    /// The message of the error with which the body failed, if any. The second extraction gets this
    /// error too, so that it does not take a truncated body for a complete one.
    failure: Option<String>,
    rest: Body,
    is_too_large: bool,
}

impl Recorded {
    fn record(&mut self, frame: &Frame<Bytes>) {
        let Some(data) = frame.data_ref() else {
            self.trailers = frame.trailers_ref().cloned();
            return;
        };
        self.is_too_large |= data.len() > MAX_REPLAYED - self.data.len();
        if self.is_too_large {
            self.data = Vec::new();
        } else {
            self.data.extend_from_slice(data);
        }
    }

    /// Polls the unread rest of the original body. An error is taken out of its `axum::Error`,
    /// because the `Body` around this type wraps it again. axum recognizes the error of a size
    /// limit only if that error is wrapped at most twice.
    fn poll_rest(&mut self, cx: &mut Context<'_>) -> Polled {
        http_body::Body::poll_frame(Pin::new(&mut self.rest), cx).map_err(axum::Error::into_inner)
    }
}

impl http_body::Body for Recording {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        let mut recorded = self.0.lock();
        let Some(recorded) = &mut *recorded else {
            let error = "the body has passed to the second extraction of a `Locked` argument";
            return Poll::Ready(Some(Err(error.into())));
        };
        let frame = ready!(recorded.poll_rest(cx));
        match &frame {
            Some(Ok(frame)) => recorded.record(frame),
            Some(Err(error)) => recorded.failure = Some(error.to_string()),
            // Replace the finished body, because the second extraction will poll `rest` again, and
            // a stream may panic if it is polled after its end.
            None => recorded.rest = Body::empty(),
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.0.lock().as_ref().is_some_and(|recorded| recorded.rest.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.0.lock().as_ref().map(|recorded| recorded.rest.size_hint()).unwrap_or_default()
    }
}

impl http_body::Body for Recorded {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        if !self.data.is_empty() {
            let data = Bytes::from(mem::take(&mut self.data));
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        if let Some(trailers) = self.trailers.take() {
            return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
        }
        if let Some(failure) = &self.failure {
            return Poll::Ready(Some(Err(failure.as_str().into())));
        }
        self.poll_rest(cx)
    }

    fn is_end_stream(&self) -> bool {
        let is_replayed = self.data.is_empty() && self.trailers.is_none() && self.failure.is_none();
        is_replayed && self.rest.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let replayed = self.data.len() as u64;
        let rest = self.rest.size_hint();
        let mut hint = SizeHint::new();
        hint.set_lower(rest.lower().saturating_add(replayed));
        if let Some(upper) = rest.upper() {
            hint.set_upper(upper.saturating_add(replayed));
        }
        hint
    }
}
