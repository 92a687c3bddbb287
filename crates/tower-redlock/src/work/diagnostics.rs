//! Observations that point to a mistake in a handler. They only lead to warnings, and never affect
//! whether a retry runs the handler again.

use std::time::Instant;

use http::StatusCode;

use super::ResponseMark;
use super::refusal::Decision;

#[derive(Default)]
pub(super) struct Diagnostics {
    /// Set if the handler has taken its `PendingRecord` as an argument or has called one of its
    /// methods. Also set if an inner `IdempotencyLayer` handles the request, because the handler
    /// then gets the `PendingRecord` of the inner layer. If the flag is not set, the layer may warn
    /// that the handler ignores its `PendingRecord`.
    pub(super) has_seen_record: bool,
    /// Set by `LockScope` while a `Locked` argument waits for its lock, so that `watch` does not
    /// count that wait as a sign that the handler has done work.
    pub(super) is_locking: bool,
    /// Set when the handler calls `LockScope::lock` or `lock_all`. A `Locked` argument does not set
    /// the flag, because its lock is acquired before the handler begins.
    pub(super) has_asked: bool,
    /// Set by `watch` if a retry may run the handler again, although the handler awaited something
    /// before its first lock was refused. The awaited call may have been work, which the retry
    /// would repeat.
    pub(super) has_waited_before: bool,
    /// Set by `watch` if the handler awaited something after its first lock was refused, and then
    /// returned a different error. The value is the status of that error. The response is not
    /// marked as `NothingDone`, so the layer may store it.
    pub(super) failure_after_refusal: Option<StatusCode>,
}

impl Diagnostics {
    /// Handles the rejection for a lock that the handler has requested directly from a `Redlock`,
    /// at the time `asked_at`. Sets `has_waited_before` if the handler's `first_wait` came before
    /// that request, and the rejection's `mark` lets a retry run the handler again.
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

    /// Sets the fields for the warnings that follow from `decision`. `status` is the status of the
    /// handler's response.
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
