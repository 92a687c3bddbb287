//! The state that all layers and HTTP servers of one `Redlock` share, so that a graceful shutdown
//! can wait for their requests.
//!
//! A lock layer can start these tasks for a request:
//!
//! - **A moved handler** (`lock/run/finish.rs`). With `Disconnect::Finish`, this task starts when a
//!   request that holds a lock is dropped, and runs its handler. It ends when the handler returns,
//!   loses a lock, reaches `max_hold` or has a truncated request body. It also ends after 30
//!   seconds in which no older abandoned handler has returned. `serve` waits for it.
//! - **A detached handler** (`lock/handle.rs`). With `Disconnect::Detach`, each handler runs in
//!   such a task from the start, so that it survives a disconnect. The task ends when the handler
//!   returns, loses a lock or reaches `max_hold`. `serve` waits for it.
//! - **The tracker of a response body** (`lock/detached.rs`) makes `serve` wait for that body. Each
//!   response that is sent under a lock with `Hold::Body` starts one. It ends with the body, or
//!   when the client has read nothing for 5 seconds.
//! - **The reader of a response** (`lock/run/stream.rs`) reads the rest of a stream whose client
//!   has disconnected. It ends with the stream, when its layer or an outer one loses a lock, or
//!   after 1 second. The stream of a stored response gets 30 seconds instead. `serve` waits for it.
//! - **The reader of an unread request body** (`lock/unread.rs`) discards the rest of an HTTP/1
//!   upload, so that its connection stays usable. It starts when an unread body is dropped. It ends
//!   with the body, after 1 second, or after 16 MiB of a body whose size is unknown.
//! - **A delayed release** (`lock/owner.rs`) keeps a request's lock after the request has ended,
//!   for `LockScope::release_after`. It ends when the futures that were passed to that method have
//!   finished, or when the lease is lost.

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

/// Makes a graceful shutdown wait for a request that acquires or holds a lock. The wait ends when
/// this value is dropped.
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
