//! Handlers that keep running after their client has disconnected.

use std::fmt;
use std::sync::LazyLock;

use tokio::task::JoinHandle;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// The background tasks of all layers in this process. It is global because `serve` has to wait for
/// them, and can't see the layers inside its router.
static ALL: LazyLock<TaskTracker> = LazyLock::new(TaskTracker::new);

/// The background tasks of a layer: handlers that
/// [outlive their request](crate::layer::Disconnect), and responses that an
/// [`IdempotencyLayer`](crate::idempotency::IdempotencyLayer) is still storing.
///
/// These tasks must finish before the process ends. Otherwise the shutdown of the runtime cancels
/// them halfway, and the layer logs a warning. [`serve`](crate::serve()) waits for them. With
/// another server, wait for them yourself after the server has stopped:
///
/// ```
/// # use std::time::Duration;
/// # use axum::{Router, routing::post};
/// # use redlock_core::Redlock;
/// # use tokio::io::{AsyncReadExt, AsyncWriteExt};
/// # use tokio::net::{TcpListener, TcpStream};
/// # use tower_redlock::{RedlockLayer, key};
/// # async fn pay() { tokio::time::sleep(Duration::from_millis(20)).await }
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let listener = TcpListener::bind("127.0.0.1:0").await?;
/// # let address = listener.local_addr()?;
/// # let client = async move {
/// #     let mut stream = TcpStream::connect(address).await?;
/// #     stream.write_all(b"POST / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n").await?;
/// #     let mut answer = String::new();
/// #     stream.read_to_string(&mut answer).await?;
/// #     Ok::<_, std::io::Error>(answer)
/// # };
/// # let client = tokio::spawn(client);
/// let redlock = Redlock::in_memory();
/// let layer = RedlockLayer::new(redlock.clone(), key::path());
/// let app: Router = Router::new().route("/", post(pay)).layer(layer.clone());
///
/// let stop = tower_redlock::stop_signal()?;
/// # drop(stop);
/// # let stop = async { client.await };
/// # let (answered, answer) = tokio::sync::oneshot::channel();
/// # let stop = async { answered.send(stop.await).unwrap_or_default() };
/// axum::serve(listener, app).with_graceful_shutdown(stop).await?;
/// layer.detached().finished().await;
/// redlock.shutdown(Duration::from_secs(5)).await;
/// # assert!(answer.await???.starts_with("HTTP/1.1 200"));
/// # Ok(()) }
/// ```
///
/// If handlers are still running when the [`Redlock`](redlock_core::Redlock) is closed, they lose
/// their locks and are cancelled. Their keys stay on the servers until they expire. With
/// [`Lost::Continue`](crate::layer::Lost::Continue), the handlers keep running instead.
#[derive(Clone, Default)]
pub struct Detached {
    tasks: TaskTracker,
    /// The requests whose handlers would move to a task if the requests were dropped. `finished`
    /// has to wait for these too, because an HTTP/2 server can return before it has dropped the
    /// requests of its last connection.
    expected: TaskTracker,
}

impl Detached {
    /// Returns the number of running tasks.
    #[must_use]
    pub fn len(&self) -> usize {
        self.tasks.len()
    }

    /// Returns whether no task is running.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    /// Waits until no task is running, and the layer has no request left whose handler could still
    /// move to a task. Stop the server first, so that no new requests arrive.
    ///
    /// Add a timeout if handlers may hang.
    ///
    /// # Cancel safety
    ///
    /// The future may be dropped at any time. The handlers keep running.
    pub async fn finished(&self) {
        self.expected.close();
        self.expected.wait().await;
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Makes [`finished`](Self::finished) wait until the returned token is dropped. This is for a
    /// request whose handler may still move to a task.
    pub(super) fn expect_handler(&self) -> TaskTrackerToken {
        self.expected.token()
    }

    /// Makes `all_finished` wait for a response body that is sent under a lock. `sent` resolves
    /// when that wait should end.
    pub(super) fn track_body(sent: impl Future<Output = ()> + Send + 'static) {
        ALL.spawn(sent);
    }

    /// Waits until no layer of this process has a background task, or a response body that is sent
    /// under a lock.
    #[cfg(feature = "serve")]
    pub(crate) async fn all_finished() {
        ALL.close();
        ALL.wait().await;
    }

    pub(crate) fn spawn<F>(&self, handling: F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let handling = tracing::Instrument::in_current_span(handling);
        self.tasks.spawn(ALL.track_future(handling))
    }
}

impl fmt::Debug for Detached {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Detached").field("len", &self.len()).finish()
    }
}
