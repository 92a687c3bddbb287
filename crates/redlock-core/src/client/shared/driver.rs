//! The task behind a `SharedConnection`. It sends the callers' commands, passes the replies on, and
//! replaces the connection.
//!
//! A primary that is partitioned from its replica keeps accepting writes after a failover, so the
//! connection has to move to the new primary. A connection notices the failover by itself if
//! Sentinels, a cluster or DNS reveal it. A connection through a proxy or from a pool can't notice
//! it. So unless Sentinels or a cluster name the primary, each connection expires after a fixed
//! age, and its replacement reaches the new primary.
//!
//! A connection is *silent* if a reply is outstanding and its server has sent none for
//! [`MAX_SILENCE`] (4 s). A silent connection gets no further call, even if no new connection
//! works. Such a long stall may have caused a failover, and an idempotency record that is written
//! to the old primary would be lost.
//!
//! For the same reason, the first new connection after a silence is discarded. It may have
//! connected to the stalled server and waited there for its handshake, while the address moved to
//! the new primary. With Sentinels or a cluster the connection is kept, because they would reveal
//! that failover.
//!
//! The driver *abandons* each connection that it no longer needs: it makes the operating system
//! discard the commands that were not delivered yet. A caller may undo a failed command over the
//! next connection, and the original command must not arrive after that.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};

use super::route::{Hint, ServerPicker};
use super::{CallError, Command, PipelineId, Reply};
use crate::cause::{Cause, CauseKind};
use crate::client::PrimaryConnection;
use crate::client::resp::Frame;
use crate::config::MAX_CONNECT_DEADLINE;
use crate::tasks::reporter;

/// The maximum number of calls in the queue, and also of unanswered calls on one connection.
pub(super) const MAX_CALLS: usize = 1024;

/// How long calls wait for a new connection, counted from the start of the attempt to connect. They
/// then fail, but the attempt continues.
pub(super) const CONNECT_WAIT: Duration = MAX_CONNECT_DEADLINE;

/// How long calls wait for the replacement of an expired connection, counted from the start of the
/// attempt to connect. After this time they use the expired connection, so that a DNS outage does
/// not block them.
const REPLACEMENT_WAIT: Duration = Duration::from_secs(2);

/// The shortest time between the starts of two attempts to connect.
const CONNECT_INTERVAL: Duration = Duration::from_millis(100);

/// The replacement of a connection begins this long before the connection expires.
const REPLACEMENT_LEAD: Duration = Duration::from_secs(1);

/// The pause after a failed attempt to replace a connection.
///
/// It is also how old a connection must be before an error such as `READONLY` makes the driver
/// replace it. Otherwise a server that is not the primary would cause a flood of connections.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// If a reply is outstanding and none arrives for this long, the connection gets no further call.
/// Its server may have died without closing the connection, or a replica may have taken over.
const MAX_SILENCE: Duration = Duration::from_secs(4);

/// If an attempt to connect takes at least this long to fail, the server counts as silent, so the
/// next connection is discarded. The duration decides instead of the error, because a pool has its
/// own short timeout, and its error does not tell a timeout from a refused connection.
const MAX_REFUSAL_TIME: Duration = Duration::from_millis(500);

/// The interval at which the driver checks its deadlines while a call waits in `Driver::held`.
const SHORT_TICK: Duration = Duration::from_millis(25);

/// The interval at which the driver checks its deadlines while no call waits for a connection.
const LONG_TICK: Duration = Duration::from_secs(1);

/// The time at which the first call arrived since the driver last ran. The driver clears the value
/// each time it runs, so an old value shows that the driver has stalled.
pub(super) type WaitingSince = Arc<Mutex<Option<Instant>>>;

/// The result of a call. It is `Ok(None)` if the command was not sent, because `Call::only` names a
/// connection that has been replaced.
pub(super) type CallResult = Result<Option<(PipelineId, Reply)>, CallError>;

type ReplySender = oneshot::Sender<CallResult>;

/// The next `PipelineId`. The counter is global, so that ids stay unique when a driver is replaced.
static PIPELINES: AtomicU64 = AtomicU64::new(0);

pub(super) struct Call {
    pub(super) command: Command,
    pub(super) only: Option<PipelineId>,
    pub(super) answer: ReplySender,
}

pub(super) struct Driver {
    queue: mpsc::Receiver<Call>,
    /// The oldest call, if it has left the queue and waits until a connection can take it.
    held: Option<Call>,
    picker: ServerPicker,
    hint: Hint,
    current: Option<Pipeline>,
    /// Connections that were replaced, but on which callers still wait for replies.
    retired: Vec<Pipeline>,
    attempt: Option<BoxFuture<'static, (ServerPicker, Result<PrimaryConnection, Cause>)>>,
    /// When the latest attempt to connect began.
    attempted_at: Option<Instant>,
    stall: Stall,
}

/// Tracks whether the next new connection has to be discarded after a silence (see the module
/// docs). It returns to `None` when the driver keeps a new connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stall {
    None,
    /// The server was silent, so the next connection is discarded.
    Noticed,
    /// One connection was discarded. The next one is kept even if an attempt to connect times out
    /// in between, because a server with slow handshakes would otherwise never be used.
    Handled,
}

/// A connection, and the callers that wait for its replies.
struct Pipeline {
    id: PipelineId,
    /// Boxed, because it is large, and each poll moves the pipeline out of the driver and back.
    connection: Box<PrimaryConnection>,
    awaited: VecDeque<ReplySender>,
    /// The moment from which [`MAX_SILENCE`] counts: the last reply, or the call that ended an idle
    /// period, whichever is later.
    heard_at: Instant,
    opened_at: Instant,
    /// When the connection expires, after which calls wait for a new connection. It is `None` for a
    /// connection that notices failovers by itself.
    expires_at: Option<Instant>,
    has_warned: bool,
}

impl Driver {
    pub(super) fn new(picker: ServerPicker, queue: mpsc::Receiver<Call>) -> Self {
        Self {
            queue,
            held: None,
            picker,
            hint: Hint::None,
            current: None,
            retired: Vec::new(),
            attempt: None,
            attempted_at: None,
            stall: Stall::None,
        }
    }

    /// Runs until no call can arrive and none is waiting, or until the owner of the task aborts it.
    pub(super) async fn run(mut self, waiting_since: WaitingSince) {
        // All iterations reuse one timer, because each new timer would lock a mutex of the runtime
        // twice.
        let mut tick = pin!(sleep(LONG_TICK));
        while !self.queue.is_closed() || self.has_calls() {
            let due = Instant::now() + if self.held.is_some() { SHORT_TICK } else { LONG_TICK };
            if tick.is_elapsed() || due < tick.deadline() {
                tick.as_mut().reset(due);
            }
            tokio::select! {
                biased;
                () = poll_fn(|cx| self.poll_news(cx)) => {}
                () = &mut tick => {}
            }
            *waiting_since.lock() = None;
            self.retired
                .extract_if(.., |pipeline| !pipeline.has_callers())
                .for_each(Pipeline::abandon);
            self.connect_if_due();
            for _ in 0..MAX_CALLS {
                let Some(call) = self.next_call() else { break };
                self.held = self.dispatch(call);
                if self.held.is_some() {
                    break;
                }
            }
        }
        self.current.into_iter().chain(self.retired).for_each(Pipeline::abandon);
    }

    fn has_calls(&self) -> bool {
        let mut pipelines = self.current.iter().chain(&self.retired);
        !self.queue.is_empty() || self.held.is_some() || pipelines.any(Pipeline::has_callers)
    }

    /// Returns `Ready` when a reply or a call has arrived, a connection has ended, or an attempt to
    /// connect has finished.
    fn poll_news(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut has_news = false;
        // Check for silence before reading. If the server has just answered after a long stall,
        // reading that reply would reset `heard_at`, and the stall would go unnoticed.
        if let Some(silent) = self.current.take_if(|pipeline| pipeline.is_silent()) {
            self.hint = Hint::Elsewhere;
            self.note_silence();
            self.retired.push(silent);
            has_news = true;
        }
        let ended = self.retired.extract_if(.., |pipeline| pipeline.receive(cx, |_| {}).is_err());
        ended.for_each(Pipeline::abandon);
        // Don't poll an idle connection of a pool. Polling would make it send `PING`, for which the
        // Redis user may lack the permission.
        let is_polled =
            |pipeline: &Pipeline| !pipeline.awaited.is_empty() || !self.picker.server().has_pool();
        if let Some(mut pipeline) = self.current.take_if(|pipeline| is_polled(pipeline)) {
            let mut hint = Hint::None;
            let received = pipeline.receive(cx, |reply| {
                has_news = true;
                if let Err(CallError::Server { code, message }) = reply {
                    self.picker.read_hint(code, message, &mut hint);
                }
            });
            has_news |= received.is_err();
            if received.is_ok() {
                self.keep(pipeline, hint);
            } else {
                pipeline.abandon();
            }
        }
        if let Some(Poll::Ready((picker, opened))) =
            self.attempt.as_mut().map(|attempt| attempt.poll_unpin(cx))
        {
            self.picker = picker;
            self.attempt = None;
            has_news = true;
            self.finish_attempt(opened);
        }
        if self.held.is_none()
            && let Poll::Ready(Some(call)) = self.queue.poll_recv(cx)
        {
            self.held = Some(call);
            has_news = true;
        }
        if has_news { Poll::Ready(()) } else { Poll::Pending }
    }

    fn note_silence(&mut self) {
        if self.picker.max_age().is_some() {
            self.stall = Stall::Noticed;
        }
    }

    /// Puts `pipeline` back as the current connection, unless its server has answered `MOVED`. If
    /// `hint` says that the server is not a working primary, the connection also expires at once,
    /// provided that it has been open for at least [`RETRY_AFTER`].
    fn keep(&mut self, mut pipeline: Pipeline, hint: Hint) {
        match hint {
            Hint::Redirect(_) => {
                self.hint = hint;
                return self.retired.push(pipeline);
            }
            Hint::Elsewhere if pipeline.opened_at.elapsed() >= RETRY_AFTER => {
                self.hint = hint;
                pipeline.expires_at = Some(Instant::now());
            }
            Hint::Elsewhere | Hint::None => {}
        }
        self.current = Some(pipeline);
    }

    fn connect_if_due(&mut self) {
        let is_needed = self.held.is_some();
        let is_due = match &self.current {
            // Replace a connection shortly before it expires. A connection from a pool expires
            // after only a few seconds, so to avoid constant reconnecting, it is replaced only when
            // a call is waiting.
            Some(pipeline) => {
                pipeline.expires_within(REPLACEMENT_LEAD)
                    && (is_needed || !self.picker.server().has_pool())
            }
            None => is_needed,
        };
        if is_due
            && self.attempt.is_none()
            && self.attempted_at.is_none_or(|at| at.elapsed() >= CONNECT_INTERVAL)
        {
            let mut picker = self.picker.clone();
            let hint = std::mem::take(&mut self.hint);
            self.attempted_at = Some(Instant::now());
            self.attempt = Some(Box::pin(async move {
                let opened = picker.open(hint).await;
                (picker, opened)
            }));
        }
    }

    fn finish_attempt(&mut self, opened: Result<PrimaryConnection, Cause>) {
        let now = Instant::now();
        let begun_at = self.attempted_at.unwrap_or(now);
        let was_unanswered = opened.is_err() && now - begun_at >= MAX_REFUSAL_TIME;
        if was_unanswered && self.stall == Stall::None {
            self.note_silence();
        }
        match (opened, &mut self.current) {
            (Ok(_discarded), _) if self.stall == Stall::Noticed => self.stall = Stall::Handled,
            (Ok(mut connection), current) => {
                self.stall = Stall::None;
                connection.allow_long_replies();
                // The age of the connection counts from the start of the attempt, because the host
                // name was looked up at that time.
                let expires_at = self.picker.max_age().map(|age| begun_at + age);
                let awaited = VecDeque::new();
                let pipeline = Pipeline {
                    id: PipelineId(PIPELINES.fetch_add(1, Ordering::Relaxed)),
                    connection: Box::new(connection),
                    awaited,
                    heard_at: now,
                    opened_at: now,
                    expires_at,
                    has_warned: false,
                };
                self.retired.extend(current.replace(pipeline));
            }
            (Err(error), Some(old)) => {
                // Keep using the old connection, and try to replace it again after `RETRY_AFTER`. A
                // failed attempt can end very late, for example if the process was suspended. The
                // `min` keeps such a delay from extending the life of the old connection.
                old.expires_at =
                    Some(now.min(begun_at + CONNECT_WAIT) + RETRY_AFTER + REPLACEMENT_LEAD);
                if !std::mem::replace(&mut old.has_warned, true) {
                    reporter::warn!(
                        server = %self.picker.server().address(), %error,
                        "the client can't open a new connection and keeps its old one, so it may miss a failover"
                    );
                }
            }
            (Err(error), None) => {
                for _ in 0..=self.queue.len() {
                    let Some(call) = self.next_call() else { break };
                    let _caller_may_be_gone =
                        call.answer.send(Err(CallError::NotSent(error.kind, error.to_string())));
                }
            }
        }
    }

    fn next_call(&mut self) -> Option<Call> {
        self.held.take().or_else(|| self.queue.try_recv().ok())
    }

    /// Sends a call, fails it, or drops it if its caller has stopped waiting. Returns the call if
    /// it has to wait for a connection that can take it.
    fn dispatch(&mut self, call: Call) -> Option<Call> {
        let waited = match (&self.attempt, self.attempted_at) {
            (Some(_), Some(attempted_at)) => attempted_at.elapsed(),
            _ => Duration::ZERO,
        };
        match &mut self.current {
            _ if call.answer.is_closed() => {}
            Some(pipeline) if pipeline.awaited.len() >= MAX_CALLS => return Some(call),
            Some(pipeline)
                if !pipeline.expires_within(Duration::ZERO) || waited >= REPLACEMENT_WAIT =>
            {
                pipeline.send(call)
            }
            None if waited >= CONNECT_WAIT => {
                let late = CallError::NotSent(
                    CauseKind::TimedOut,
                    format!("no connection within {CONNECT_WAIT:?}"),
                );
                let _caller_may_be_gone = call.answer.send(Err(late));
            }
            _ => return Some(call),
        }
        None
    }
}

impl Pipeline {
    fn expires_within(&self, time: Duration) -> bool {
        self.expires_at.is_some_and(|at| at <= Instant::now() + time)
    }

    fn has_callers(&self) -> bool {
        self.awaited.iter().any(|answer| !answer.is_closed())
    }

    fn is_silent(&self) -> bool {
        !self.awaited.is_empty() && self.heard_at.elapsed() >= MAX_SILENCE
    }

    fn abandon(self) {
        self.connection.abandon();
    }

    fn send(&mut self, Call { command, only, answer }: Call) {
        if only.is_some_and(|only| only != self.id) {
            let _caller_may_be_gone = answer.send(Ok(None));
            return;
        }
        if self.awaited.is_empty() {
            self.heard_at = Instant::now();
        }
        self.awaited.push_back(answer);
        command.write(self.connection.requests());
    }

    /// Passes on the replies that have arrived, and shows each to `inspect`. Fails if the
    /// connection has ended.
    fn receive(
        &mut self,
        cx: &mut Context<'_>,
        mut inspect: impl FnMut(&Result<Reply, CallError>),
    ) -> Result<(), Cause> {
        while let Poll::Ready(received) = self.connection.poll_reply(cx) {
            if let Err(cause) = received {
                for answer in self.awaited.drain(..) {
                    let _caller_may_be_gone = answer.send(Err(CallError::Lost(cause.to_string())));
                }
                return Err(cause);
            }
            let frame = self.connection.take_reply();
            if !matches!(frame, Frame::Push(_))
                && let Some(answer) = self.awaited.pop_front()
            {
                let reply = Reply::of(frame);
                inspect(&reply);
                self.heard_at = Instant::now();
                let _caller_may_be_gone = answer.send(reply.map(|reply| Some((self.id, reply))));
            }
        }
        Ok(())
    }
}
