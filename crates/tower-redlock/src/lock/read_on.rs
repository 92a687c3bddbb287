//! Reads a stored response to its end after its client has left. The record says that the work is
//! done, so no retry would do what the stream has left undone.

use std::thread;

use axum_core::body::Body;
use tokio::runtime::Handle;
use tokio::time::sleep;
use tracing::Span;

use super::backlog::AFTER_DISCONNECT;
use super::counters::Stop;
use super::scope::{LockScope, ScopeOwner};
use super::settings::Disconnect;
use super::unread::drain;
use super::watch::lost_around;
use crate::BoxFuture;
use crate::last_warning::warn_if_due;

/// The request of a response stream that has to reach its end.
pub(crate) struct ReadOn {
    scope: LockScope,
    span: Span,
}

impl ReadOn {
    /// Returns `None` if the layer lets nothing outlive its client.
    pub(crate) fn new(scope: &LockScope) -> Option<Self> {
        if scope.settings().on_disconnect == Disconnect::Cancel {
            return None;
        }
        for scope in scope.and_outer() {
            scope.held().is_read_on = true;
        }
        Some(Self { scope: scope.clone(), span: Span::current() })
    }

    /// Reads the rest of the stream in a task, under the locks that its request still has. A stream
    /// that a layer has stopped, for example after the loss of its lock, is dropped instead.
    pub(crate) fn spawn(self, rest: Body) {
        if thread::panicking() {
            return;
        }
        let Self { scope, span } = self;
        let is_stopped =
            |scope: &LockScope| matches!(scope.held().stop, Some(Stop::Lost | Stop::Stream));
        if scope.and_outer().any(is_stopped) {
            return;
        }
        let owners = scope.and_outer().filter_map(ScopeOwner::unless_ended).collect();
        let reading = Reading { scope: scope.clone(), stop: Some(Stop::Stream), rest, owners };
        if Handle::try_current().is_ok() {
            let reading: BoxFuture<()> = Box::pin(reading.run());
            span.in_scope(|| scope.detached().spawn(reading));
        }
    }
}

/// Keeps the keys for one TTL if it is dropped before the stream has ended.
struct Reading {
    scope: LockScope,
    /// What a drop means at this point. `None` once the stream has ended.
    stop: Option<Stop>,
    // This field is declared before `owners`, so that the stream is dropped under its locks.
    rest: Body,
    owners: Vec<ScopeOwner>,
}

impl Reading {
    async fn run(mut self) {
        self.stop = tokio::select! {
            biased;
            _ = lost_around(&self.owners) => Some(Stop::Lost),
            () = drain(&mut self.rest) => None,
            () = sleep(AFTER_DISCONNECT) => Some(Stop::Abandoned),
        };
    }
}

impl Drop for Reading {
    fn drop(&mut self) {
        let Some(stop) = self.stop else { return };
        if thread::panicking() {
            return;
        }
        self.scope.stop_handler(Stop::Stream);
        let settings = self.scope.settings();
        stop.count(settings.name, 1);
        warn_if_due!(
            settings.state.last_stored_stream,
            name = settings.about(&[]).name(),
            reason = stop.label(),
            "a response stream was stopped halfway after its client had left, although its record \
             says that its work is done; do the work before the response, and send no idempotency \
             key to an endless stream"
        );
    }
}
