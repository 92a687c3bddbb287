//! The response body that `RetryLayer` returns: the frames that it has buffered, followed by the
//! unread rest.

use std::collections::VecDeque;
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use http::header::CONTENT_LENGTH;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use tokio::time::timeout;

use super::media_type::has_media_type;
use crate::BoxError;
use crate::idempotency::framing;

/// The size in bytes of the largest body that is buffered before its response is returned.
const MAX_SMALL: usize = 64 * 1024;

/// How long the layer buffers a response body of unknown length. The time is short, because the
/// body may be a stream whose first part the caller is waiting for.
const UNKNOWN_LENGTH_WAIT: Duration = Duration::from_millis(250);

/// The content types of bodies that are streams.
const STREAMS: [&str; 2] = ["text/event-stream", "application/x-ndjson"];

/// Buffers a small response body, with the timeout `limit`, so that the request can be retried if
/// the connection breaks in the middle of the body. The caller can still read the whole body
/// afterwards.
///
/// Returns `true` if the body has stalled: its length is known and at most [`MAX_SMALL`], but it
/// did not arrive in time.
pub(super) async fn read_if_small<B>(
    response: &mut Response<ResponseBody<B>>,
    limit: Duration,
) -> Result<bool, BoxError>
where
    B: Body<Data = Bytes, Error: Into<BoxError>> + Unpin,
{
    let headers = response.headers();
    let declared = || headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok();
    let length = response.body().size_hint().exact().or_else(declared);
    let limit = match length {
        Some(length) if length > MAX_SMALL as u64 => return Ok(false),
        Some(_) => limit,
        None if STREAMS.iter().any(|stream| has_media_type(headers, stream)) => return Ok(false),
        None => limit.min(UNKNOWN_LENGTH_WAIT),
    };
    // The size limit for `peek` is twice `MAX_SMALL`, because `peek` counts one extra byte for each
    // frame, and each frame may have only one byte.
    match timeout(limit, response.body_mut().peek(2 * MAX_SMALL)).await {
        Ok(read) => read.map(|_| false).map_err(Into::into),
        Err(_) => Ok(length.is_some()),
    }
}

/// Makes the framing headers (`Content-Length`, `Transfer-Encoding`) consistent with the body,
/// whose exact size may be known after buffering. Otherwise hyper could fail to send the response
/// if a handler forwards it to its own client.
pub(super) fn adjust_framing<B>(response: Response<ResponseBody<B>>) -> Response<ResponseBody<B>> {
    let (mut parts, mut body) = response.into_parts();
    let has_trailers = body.read.iter().any(Frame::is_trailers);
    let has_coding =
        framing::adjust_headers(&mut parts.headers, body.rest.is_none() && !has_trailers);
    // HTTP/1 can send trailers only with chunked encoding. But if the service has sent a
    // `Content-Length`, keep that header, and don't switch to chunks.
    let needs_chunks = has_trailers && !parts.headers.contains_key(CONTENT_LENGTH);
    body.is_chunked = has_coding || needs_chunks;
    Response::from_parts(parts, body)
}

/// The response body of a [`RetryService`](super::RetryService). It yields the same frames as the
/// response body that the wrapped HTTP client has returned.
pub struct ResponseBody<B> {
    /// The frames that the layer has read.
    read: VecDeque<Frame<Bytes>>,
    rest: Option<B>,
    /// True if a server that forwards this body has to use chunked encoding. The body then hides
    /// its exact size, so that the server adds no `Content-Length`.
    is_chunked: bool,
}

impl<B> ResponseBody<B> {
    pub(super) fn new(body: B) -> Self {
        Self { read: VecDeque::new(), rest: Some(body), is_chunked: false }
    }
}

impl<B: Body<Data = Bytes> + Unpin> ResponseBody<B> {
    /// Buffers the body and returns a copy of its data, without consuming it. Returns `None` if it
    /// exceeds `max` bytes.
    pub(super) async fn peek(&mut self, max: usize) -> Result<Option<Vec<u8>>, B::Error> {
        let mut data = Vec::new();
        while let Some(rest) = &mut self.rest {
            let Some(frame) = rest.frame().await.transpose()? else {
                self.rest = None;
                break;
            };
            data.extend_from_slice(frame.data_ref().map_or(&[], |data| data));
            self.read.push_back(frame);
            // Each frame counts as one extra byte. Otherwise a body that sends empty frames forever
            // would never exceed `max`.
            if data.len() + self.read.len() > max {
                return Ok(None);
            }
        }
        Ok(Some(data))
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for ResponseBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        match (self.read.pop_front(), &mut self.rest) {
            (Some(frame), _) => Poll::Ready(Some(Ok(frame))),
            (None, Some(rest)) => Pin::new(rest).poll_frame(cx),
            (None, None) => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        !self.is_chunked
            && self.read.is_empty()
            && self.rest.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        let read = self.read.iter().filter_map(Frame::data_ref).map(|data| data.len() as u64).sum();
        let rest = self.rest.as_ref().map_or_else(|| SizeHint::with_exact(0), Body::size_hint);
        let mut hint = SizeHint::new();
        hint.set_lower(rest.lower().saturating_add(read));
        if let Some(upper) = rest.upper() {
            hint.set_upper(upper.saturating_add(read));
        }
        if self.is_chunked { framing::inexact(hint) } else { hint }
    }
}

impl<B> fmt::Debug for ResponseBody<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ResponseBody").finish_non_exhaustive()
    }
}
