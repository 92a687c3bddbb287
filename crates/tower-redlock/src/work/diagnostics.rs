//! The signs of a mistake in a handler. They lead to warnings, and never decide whether a retry
//! runs.

use std::time::Instant;

use http::StatusCode;

use super::ResponseMark;
use super::refusal::Decision;

#[derive(Default)]
pub(super) struct Diagnostics {
    /// Set if the handler has taken its `PendingRecord` as an argument or has called a method of
    /// it. Also set if an inner `IdempotencyLayer` handles the request, because the handler then
    /// gets the record of that layer. Without the flag, the layer may warn that the handler ignores
    /// its record.
    pub(super) has_seen_record: bool,
    /// Set by `LockScope` while a `Locked` argument waits for its lock, so that `watch` does not
    /// count that wait as a sign that the handler has done work.
    pub(super) is_locking: bool,
    /// Set when the handler calls `LockScope::lock` or `lock_all`. A `Locked` argument does not set
    /// it, because it is locked before the handler begins.
    pub(super) has_asked: bool,
    /// Set by `watch` if a retry may run, although the handler had awaited something before its
    /// lock was refused. The awaited call may have been work.
    pub(super) has_waited_before: bool,
    /// Set by `watch` to the status of a handler that has continued after its lock was refused, and
    /// has then failed. That error may be stored.
    pub(super) failure_after_refusal: Option<StatusCode>,
}

impl Diagnostics {
    /// Notes that the response is the rejection of a lock for which the handler has asked a
    /// `Redlock` directly. `mark` is the mark of that rejection.
    pub(super) fn note_own_lock(
        &mut self,
        asked_at: Instant,
        first_wait: Option<Instant>,
        mark: Option<ResponseMark>,
    ) {
        if let Some(first_wait) = first_wait {
            let runs_again = mark == Some(ResponseMark::NothingDone);
            self.has_waited_before = runs_again && first_wait < asked_at;
        }
    }

    /// Notes what was decided about a response with this status.
    pub(super) fn note_decision(
        &mut self,
        decision: Decision,
        status: StatusCode,
        has_waited_before_lock: bool,
    ) {
        match decision {
            Decision::MarkNothingDone | Decision::AlreadyMarked => {
                self.has_waited_before |= has_waited_before_lock && self.has_asked;
            }
            Decision::FailedLater => self.failure_after_refusal = Some(status),
            Decision::Unrelated => {}
        }
    }
}
