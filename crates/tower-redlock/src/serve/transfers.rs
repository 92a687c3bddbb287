//! Counts the uploads and downloads that a shutdown waits for.
//!
//! The end of a response body does not show that the client has the response. For example, hyper
//! takes a file of 100 MB from memory in one frame, drops the body, and then sends for a minute. So
//! each protocol has its own sign that a transfer has ended:
//!
//! - **HTTP/1** sends one response at a time, and a server that is stopping closes the connection
//!   after it. So the transfer ends with the connection.
//! - **HTTP/2** can have a download beside an event stream or a WebSocket, which keep the connection
//!   open for good. So the transfer ends when hyper has dropped its bodies and the data of all frames.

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

/// The transfers of one connection. Its service owns this value, and is dropped when the connection
/// closes or is upgraded.
#[derive(Clone)]
pub(super) struct Connection {
    transfers: Transfers,
    /// The transfer of the latest request with HTTP/1.
    latest: Arc<Mutex<Option<Transfer>>>,
}

impl Connection {
    /// Counts the transfer of a new request. Returns the transfer if the bodies of the request and
    /// its response have to carry it.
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

/// Whether a request looks like that of a browser's `EventSource`, whose stream has no end, and which
/// reconnects by itself. The response would not show that: a chat's answer to a `POST` has the same
/// content type, but it ends, and its client can't resume it.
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

/// A response body that passes its transfer on to the data of each frame.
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
