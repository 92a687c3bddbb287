//! Counts the *transfers* that a shutdown waits for. A transfer is the upload of a request together
//! with the download of its response.
//!
//! The end of a response body does not mean that the client has received the response. For example,
//! hyper takes a file of 100 MB from memory in one frame, drops the body, and then sends the data
//! for a minute. So the end of a transfer is detected differently for each protocol:
//!
//! - **HTTP/1** sends one response at a time, and a server that is stopping closes the connection
//!   after the current response. So the transfer ends with the connection.
//! - **HTTP/2** can carry a download on the same connection as an event stream or a WebSocket,
//!   which keep the connection open forever. So the transfer ends when the request body, the
//!   response body and the data of all response frames have been dropped.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::response::Response;
use http::header::ACCEPT;
use http::{Method, Version};
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::log::try_log;

/// The transfers of all connections of a server.
#[derive(Clone, Default)]
pub(super) struct Transfers(TaskTracker);

impl Transfers {
    pub(super) fn connection(&self) -> Connection {
        Connection { transfers: self.clone(), latest: Arc::default() }
    }

    /// Waits until no transfer is left.
    pub(super) async fn finish(&self) {
        if !self.0.is_empty() {
            try_log(|| {
                tracing::info!(
                    "still waiting for requests, uploads or downloads to finish; `Serve::grace` \
                     limits this wait"
                );
            });
        }
        self.0.close();
        self.0.wait().await;
    }
}

/// Tracks the transfers of one connection. The connection's service owns this value, and hyper
/// drops that service when the connection closes or is upgraded.
#[derive(Clone)]
pub(super) struct Connection {
    transfers: Transfers,
    /// For HTTP/1, the transfer of the latest request. It ends when the next request replaces it,
    /// or when the connection closes.
    latest: Arc<Mutex<Option<Transfer>>>,
}

impl Connection {
    /// Counts the transfer of a new request, unless the request comes from an `EventSource`. For
    /// HTTP/2, returns the transfer, which the caller has to attach to the request body and the
    /// response body. For HTTP/1, keeps the transfer in `latest`, and returns `None`.
    pub(super) fn begin(&self, request: &Request) -> Option<Transfer> {
        let is_counted = !is_from_event_source(request);
        let transfer = is_counted.then(|| Transfer { _counted: self.transfers.0.token() });
        if request.version() >= Version::HTTP_2 {
            return transfer;
        }
        *self.latest.lock() = transfer;
        None
    }
}

/// Returns `true` if a request seems to come from a browser's `EventSource`. A shutdown need not
/// wait for such a stream, because it never ends, and the browser reconnects by itself.
///
/// The response's content type can't be used to detect this. For example, a chat's streamed answer
/// to a `POST` is a `text/event-stream` too, but it does end, and its client can't resume it.
fn is_from_event_source(request: &Request) -> bool {
    request.method() == Method::GET
        && request.headers().get(ACCEPT).is_some_and(|accept| accept == "text/event-stream")
}

/// Makes a shutdown wait until all clones of this value are dropped.
#[derive(Clone)]
pub(super) struct Transfer {
    _counted: TaskTrackerToken,
}

impl Transfer {
    /// Lets the transfer last until the server has sent this response.
    pub(super) fn until_sent(self, response: Response) -> Response {
        response.map(|body| Body::new(Download { body, transfer: self }))
    }
}

/// A response body that attaches a clone of its [`Transfer`] to the data of each frame, so that the
/// transfer lasts until all data was written.
struct Download {
    body: Body,
    transfer: Transfer,
}

impl http_body::Body for Download {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        let counted = |data| Bytes::from_owner(Unsent { data, _transfer: self.transfer.clone() });
        polled.map_ok(|frame| frame.map_data(counted))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The data of a frame, which the server drops when it has written the last byte.
struct Unsent {
    data: Bytes,
    _transfer: Transfer,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}
