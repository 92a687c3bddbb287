//! What the layers of a request know about the end of its handler.

use std::sync::atomic::Ordering;

use http::Method;
use redlock_core::{Guard, Key};
use tokio::time::Instant;

use super::LockScope;
use crate::last_warning::warn_if_due;
use crate::lock::backlog::AFTER_DISCONNECT;
use crate::lock::counters::Stop;

impl LockScope {
    /// Returns when this layer or an outer one has moved the handler of a dropped request to a task.
    pub(in crate::lock) fn left_at(&self) -> Option<Instant> {
        self.and_outer().filter_map(|scope| scope.held().left_at).min()
    }

    pub(in crate::lock) fn note_cut_body(&self) {
        self.shared.is_body_cut.store(true, Ordering::Release);
    }

    /// Returns whether the reader of the request body has got an error in place of its end.
    pub(in crate::lock) fn is_body_cut(&self) -> bool {
        self.and_outer().any(|scope| scope.shared.is_body_cut.load(Ordering::Acquire))
    }

    /// Notes that this layer is about to drop its handler, and keeps the keys. Inner layers then do
    /// not take the drop for a disconnect.
    pub(in crate::lock) fn stop_handler(&self, stop: Stop) {
        self.held().stop = Some(stop);
        self.keep_keys();
    }

    /// Returns whether this layer or an outer one has decided to drop its handler.
    pub(in crate::lock) fn is_stopping(&self) -> bool {
        self.and_outer().any(|scope| scope.held().stop.is_some())
    }

    /// Keeps the keys of this layer and of the outer ones for one TTL, after work was stopped halfway.
    pub(in crate::lock) fn keep_keys(&self) {
        for scope in self.and_outer() {
            Guard::keep_for_ttl(scope.held().guards());
        }
    }

    /// Counts and logs that this layer has stopped its handler.
    pub(in crate::lock) fn report_stop(&self, stop: Stop, method: &Method) {
        let settings = self.settings();
        stop.count(settings.name, 1);
        let keys: Vec<Key> = self.held().keys().cloned().collect();
        let about = settings.about(&keys);
        match stop {
            // The rejection of the request is logged instead.
            Stop::Lost => {}
            Stop::Abandoned => warn_if_due!(
                settings.state.last_stopped,
                name = about.name(),
                key = about.keys(),
                %method,
                "a handler was stopped halfway, because it has outlived its client by \
                 {AFTER_DISCONNECT:?}; if it needs more time, set `finish_within` on its layer"
            ),
            Stop::CutBody => warn_if_due!(
                settings.state.last_cut_body,
                name = about.name(),
                key = about.keys(),
                %method,
                "a handler was stopped halfway, because its request body has failed and its client \
                 has left; if it has to go on after that error, set `finish_within` on its layer"
            ),
            Stop::Stream => warn_if_due!(
                settings.state.last_stream,
                name = about.name(),
                key = about.keys(),
                %method,
                "a response stream was stopped halfway, so its keys stay locked for one TTL; if it \
                 only reads, set `Disconnect::Cancel` on its layer"
            ),
        }
    }
}
