//! Notifications of released keys, by `CLIENT TRACKING` on a separate connection.
//!
//! After a key was read on this connection, the server reports the key's next change once: a write,
//! a deletion or its expiry. The waiting request then reads the key again. So the holder sends no
//! extra command when it releases a lock, and nothing is sent while no request waits. If a
//! notification is lost or not supported, the request finds the free key at its next poll.

use std::collections::{HashMap, VecDeque};
use std::future::{pending, poll_fn};
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Notify, SetOnce, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};

use super::decode::describe;
use crate::cause::Cause;
use crate::client::resp::Frame;
use crate::client::{Client, PrimaryConnection};
use crate::config::{Backoff, Config};
use crate::key::Key;
use crate::node::{KeyWatch, Watch};
use crate::tasks::{TaskRuntime, reporter};

/// The pause before `CLIENT TRACKING` is tried again after the server has rejected it.
const REFUSED_PAUSE: Duration = Duration::from_secs(60);

/// How long the connection is kept while no key is watched.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The reply to `PTTL` for a missing key. Keys are read with `PTTL`, because `GET` could return a
/// large value of another program.
const NO_KEY: Frame<'_> = Frame::Integer(-2);

/// For each watched key, the handles that wake the lock requests that wait for it.
type Watched = HashMap<Arc<[u8]>, Vec<Arc<Notify>>>;

/// Watches the keys of one server.
#[derive(Debug)]
pub(crate) struct Watcher {
    client: Client,
    /// The time limit for a new connection, and for each answer on it.
    deadline: Duration,
    reconnection: Backoff,
    tasks: TaskRuntime,
    watched: Mutex<Watched>,
    /// Notified when a key is added to `watched`.
    added: Notify,
    queue: watch::Sender<Option<Arc<ReadQueue>>>,
    closed: SetOnce<()>,
    has_task: AtomicBool,
    /// True if the server rejected the last `CLIENT TRACKING`. Only the first rejection in a row is
    /// logged.
    is_refused: AtomicBool,
}

/// Passes the reads of waiting requests to the watcher's current connection. Each connection has
/// its own queue.
#[derive(Debug, Default)]
struct ReadQueue {
    /// The keys to read on the connection. Each watch has at most one read in this queue.
    reads: Mutex<VecDeque<Read>>,
    added: Notify,
}

#[derive(Debug)]
struct Read {
    key: Key,
    is_free: oneshot::Sender<bool>,
}

impl ReadQueue {
    /// Enqueues a read of whether the key is free. The read also makes the server report the key's
    /// next change.
    fn is_free(&self, key: &Key) -> oneshot::Receiver<bool> {
        let (is_free, answer) = oneshot::channel();
        self.reads.lock().push_back(Read { key: key.clone(), is_free });
        self.added.notify_one();
        answer
    }
}

/// The reason why the watcher could not open a connection with notifications.
enum ConnectFailure {
    /// The server or a proxy does not support notifications.
    Refused(Cause),
    Down(Cause),
}

impl From<Cause> for ConnectFailure {
    fn from(cause: Cause) -> Self {
        Self::Down(cause)
    }
}

impl Watcher {
    /// Creates a watcher, which connects only once a key is watched.
    pub(crate) fn new(client: Client, config: &Config, tasks: TaskRuntime) -> Self {
        Self {
            client,
            deadline: config.connect_deadline(),
            reconnection: config.settings.reconnection_interval,
            tasks,
            watched: Mutex::default(),
            added: Notify::new(),
            queue: watch::Sender::new(None),
            closed: SetOnce::new(),
            has_task: AtomicBool::new(false),
            is_refused: AtomicBool::new(false),
        }
    }

    pub(crate) fn is_refused(&self) -> bool {
        self.is_refused.load(Ordering::Relaxed)
    }

    pub(crate) fn close(&self) {
        let _new_or_closed = self.closed.set(());
    }

    /// Watches a key until the [`KeyWatch`] is dropped.
    pub(crate) fn watch(self: &Arc<Self>, key: &Key) -> KeyWatch {
        let changed = Arc::new(Notify::new());
        self.watched.lock().entry(key.as_bytes().into()).or_default().push(Arc::clone(&changed));
        self.added.notify_one();
        self.start();
        let queue = self.queue.subscribe();
        Box::new(TrackedKey { key: key.clone(), watcher: Arc::clone(self), queue, changed })
    }

    /// Starts the task of the watcher, unless that task is already running.
    fn start(self: &Arc<Self>) {
        if let Some(runtime) = self.tasks.runtime()
            && !self.has_task.swap(true, Ordering::AcqRel)
        {
            runtime.spawn(Task(Arc::clone(self)).run());
        }
    }

    async fn connect(&self) -> Result<PrimaryConnection, ConnectFailure> {
        let began = Instant::now();
        let mut connection = self.client.connect(self.deadline).await?;
        // If connecting took longer than the deadline, `CLIENT TRACKING` gets as much time as
        // connecting did, because a timeout would waste the finished handshake.
        let deadline = self.deadline.max(began.elapsed());
        connection.requests().command(3).arg("CLIENT").arg("TRACKING").arg("ON");
        let Ok(tracks) = timeout(deadline, connection.reply()).await else {
            let cause = format!("no answer to CLIENT TRACKING within {deadline:?}");
            return Err(ConnectFailure::Down(Cause::other(cause)));
        };
        match tracks? {
            Frame::Simple(b"OK") => {}
            Frame::Error(error) => return Err(ConnectFailure::Refused(describe(error))),
            _ => {
                let strange = "its answer to CLIENT TRACKING is not OK";
                return Err(ConnectFailure::Refused(Cause::other(strange)));
            }
        }
        Ok(connection)
    }

    /// Wakes the requests that wait for the keys in a notification. A notification without keys, as
    /// after a flush, wakes all requests.
    fn notify(&self, push: Frame<'_>) {
        let Frame::Push(push) = push else { return };
        let watched = self.watched.lock();
        match push.exactly() {
            Some([Frame::Bulk(b"invalidate"), Frame::Array(keys)]) => {
                for key in keys {
                    if let Frame::Bulk(key) = key {
                        watched.get(key).into_iter().flatten().for_each(|one| one.notify_one());
                    }
                }
            }
            Some([Frame::Bulk(b"invalidate"), _]) => {
                watched.values().flatten().for_each(|one| one.notify_one());
            }
            _ => {}
        }
    }

    /// Reads keys and receives notifications, until the connection breaks, hangs or is idle.
    async fn serve(&self, mut connection: PrimaryConnection, queue: &ReadQueue) {
        let mut in_flight: VecDeque<(Read, Instant)> = VecDeque::new();
        let idle = async {
            loop {
                sleep(IDLE_TIMEOUT).await;
                if self.watched.lock().is_empty() {
                    return;
                }
            }
        };
        tokio::pin!(idle);
        loop {
            let waited = in_flight.front().map(|(_, sent_at)| sent_at.elapsed());
            let too_late = sleep(self.deadline.saturating_sub(waited.unwrap_or_default()));
            tokio::select! {
                biased;
                () = self.closed.wait() => return,
                () = &mut idle => return,
                () = queue.added.notified() => {
                    for read in take(&mut *queue.reads.lock()) {
                        connection.requests().command(2).arg("PTTL").arg(read.key.as_bytes());
                        in_flight.push_back((read, Instant::now()));
                    }
                }
                ready = poll_fn(|cx| connection.poll_reply(cx)) => {
                    if ready.is_err() {
                        return;
                    }
                    match connection.take_reply() {
                        push @ Frame::Push(_) => self.notify(push),
                        reply => {
                            let Some((read, _)) = in_flight.pop_front() else { return };
                            // Sending fails if the request has stopped waiting, which needs no
                            // handling.
                            let _sent_or_gone = read.is_free.send(reply == NO_KEY);
                        }
                    }
                }
                () = too_late, if waited.is_some() => return,
            }
        }
    }

    /// Logs a failure to connect, and returns the pause before the next attempt.
    fn pause_after(&self, failure: &ConnectFailure, failed: u32) -> Duration {
        match failure {
            ConnectFailure::Refused(cause) => {
                if !self.is_refused.swap(true, Ordering::Relaxed) {
                    reporter::info!(
                        server = %self.client.server.address(), %cause,
                        "server does not support key notifications; falling back to polling"
                    );
                }
                REFUSED_PAUSE
            }
            ConnectFailure::Down(cause) => {
                reporter::debug!(
                    server = %self.client.server.address(), %cause,
                    "can't connect for key notifications"
                );
                self.reconnection.delay(failed)
            }
        }
    }
}

/// A watched key on one server.
#[derive(Debug)]
struct TrackedKey {
    key: Key,
    watcher: Arc<Watcher>,
    queue: watch::Receiver<Option<Arc<ReadQueue>>>,
    changed: Arc<Notify>,
}

impl Watch for TrackedKey {
    fn is_free(&mut self) -> BoxFuture<'_, Option<bool>> {
        Box::pin(async {
            // This wait needs no timeout. When the connection ends, it drops its queued reads,
            // which ends the wait for an answer.
            let read =
                self.queue.borrow_and_update().as_ref().map(|queue| queue.is_free(&self.key));
            if let Some(read) = read
                && let Ok(is_free) = read.await
            {
                return Some(is_free);
            }
            match self.queue.changed().await {
                Ok(()) => None,
                Err(_) => pending().await,
            }
        })
    }

    fn changed(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            tokio::select! {
                () = self.changed.notified() => {}
                // The server reports no changes while there is no connection. So the key counts as
                // changed whenever the connection ends or begins.
                _ = self.queue.changed() => {}
            }
        })
    }
}

impl Drop for TrackedKey {
    fn drop(&mut self) {
        let mut watched = self.watcher.watched.lock();
        let Some(requests) = watched.get_mut(self.key.as_bytes()) else { return };
        requests.retain(|request| !Arc::ptr_eq(request, &self.changed));
        if requests.is_empty() {
            watched.remove(self.key.as_bytes());
        }
    }
}

/// The task of a watcher. If the task's runtime shuts down, the next call of `Watcher::watch`
/// starts a new task.
struct Task(Arc<Watcher>);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.queue.send_replace(None);
        self.0.has_task.store(false, Ordering::Release);
    }
}

impl Task {
    async fn run(self) {
        let watcher = &self.0;
        let mut failed = 0;
        while !watcher.closed.initialized() {
            while watcher.watched.lock().is_empty() {
                tokio::select! {
                    () = watcher.added.notified() => {}
                    () = watcher.closed.wait() => return,
                }
            }
            let connected = tokio::select! {
                connected = watcher.connect() => connected,
                () = watcher.closed.wait() => return,
            };
            let pause = match connected {
                Ok(connection) => {
                    watcher.is_refused.store(false, Ordering::Relaxed);
                    let queue = Arc::default();
                    watcher.queue.send_replace(Some(Arc::clone(&queue)));
                    watcher.serve(connection, &queue).await;
                    watcher.queue.send_replace(None);
                    failed = 0;
                    watcher.reconnection.delay(failed)
                }
                Err(failure) => watcher.pause_after(&failure, failed),
            };
            failed = failed.saturating_add(1);
            tokio::select! {
                () = sleep(pause) => {}
                () = watcher.closed.wait() => {}
            }
        }
    }
}
