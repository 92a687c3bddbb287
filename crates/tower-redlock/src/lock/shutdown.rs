//! What all layers and servers of one `Redlock` share, so that a shutdown waits for their requests.
//!
//! A lock layer can start these tasks for a request:
//!
//! - **A moved handler** (`lock/run/finish.rs`) finishes a request that was dropped under a lock, with
//!   `Disconnect::Finish`. It ends with its response, a lost lock, `max_hold` or a cut body, or when
//!   no older one has returned for 30 seconds. `serve` waits for it.
//! - **A detached handler** (`lock/handle.rs`) finishes a request whose client has left. Each
//!   request with `Disconnect::Detach` starts one. It ends with its response, a lost lock or
//!   `max_hold`, and `serve` waits for it.
//! - **The tracker of a response body** (`lock/detached.rs`) lets `serve` wait for that body. Each
//!   response with `Hold::Body` starts one, and it ends with the body.
//! - **The reader of a response** (`lock/run/stream.rs`) finishes a stream whose client has left.
//!   It ends with the stream, with a lost lock of its layer or an outer one, or after 1 second.
//!   The stream of a stored response gets 30 seconds. `serve` waits for it.
//! - **The discard of a request body** (`lock/unread.rs`) reads the rest of an HTTP/1 upload, so
//!   that its connection stays usable. The drop of an unread body starts it. It ends with the body,
//!   after 1 second, or after 16 MiB of a body whose size is unknown.
//! - **A late release** (`lock/owner.rs`) keeps a request's lock after the request has ended, for
//!   `LockScope::release_after`. It ends with the futures of that method, or when the lease is lost.

use std::sync::Arc;

use tokio::sync::SetOnce;
#[cfg(feature = "serve")]
use tokio::sync::watch;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// The requests and the HTTP servers that a graceful shutdown waits for.
#[derive(Default)]
pub(crate) struct Shutdown {
    /// The requests that acquire a lock, and those whose handlers run under a lock.
    pub(crate) handlers: TaskTracker,
    /// Set when the last HTTP server has stopped. From then on, only requests that already hold a
    /// lock can acquire more.
    pub(crate) closing: SetOnce<()>,
    #[cfg(feature = "serve")]
    pub(crate) servers: watch::Sender<Servers>,
}

/// Makes a graceful shutdown wait for a request that acquires or holds a lock, until it is dropped.
pub(super) struct Counted {
    pub(super) _by_redlock: TaskTrackerToken,
    pub(super) _by_layer: Option<TaskTrackerToken>,
}

/// How many of the HTTP servers that share a `Redlock` are in each phase.
#[cfg(feature = "serve")]
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Servers {
    /// Servers that have not ended.
    pub(crate) running: usize,
    /// Servers that were not asked to stop yet.
    pub(crate) serving: usize,
    /// Servers that were asked to stop, and are finishing their own requests.
    pub(crate) finishing: usize,
}

/// A request extension that `serve` inserts. Its cell is set when the HTTP server is asked to stop.
#[derive(Clone, Debug, Default)]
pub(crate) struct ServerStops(pub(crate) Arc<SetOnce<()>>);
