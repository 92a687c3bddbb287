//! Decides whether a retry may run a handler again after the handler's first lock was refused,
//! which means that the handler requested the lock and did not get it.

use super::ResponseMark;

/// Whether the handler's response is marked because of a refused lock, and if not, why not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// The response gets [`ResponseMark::NothingDone`], so that a retry runs the handler again.
    MarkNothingDone,
    /// The response was built from a `Rejection`, which has already set `NothingDone`.
    AlreadyMarked,
    /// The handler awaited something after its lock was refused, and then returned a different
    /// error. It may have done work in between, so the response gets no mark.
    FailedLater,
    /// The response stays as it is. Either it is not the result of a refused first lock, or the
    /// handler has told the layer whether it did work, for example with `begin_work` or `discard`.
    Unrelated,
}

/// The inputs of [`decide`](Self::decide).
#[derive(Clone, Copy, Debug)]
pub(super) struct RefusalFacts {
    /// True if the handler's first lock was refused, and the handler has not requested another lock
    /// since.
    pub(super) is_refused: bool,
    /// True if the handler has called `begin_work` or `Rejection::after_work`.
    pub(super) has_worked: bool,
    /// True if the handler has awaited something since its lock was refused.
    pub(super) has_continued: bool,
    /// True if the response is an error, in HTTP or in gRPC.
    pub(super) is_error: bool,
    /// True if the response has the default status for a key that is locked: 423, or also 503 for a
    /// webhook.
    pub(super) has_status_of_refusal: bool,
    /// True if the response was built from a `Rejection`.
    pub(super) is_rejection: bool,
    pub(super) mark: Option<ResponseMark>,
}

impl RefusalFacts {
    /// Decides whether the response gets [`ResponseMark::NothingDone`]. The first matching case
    /// applies.
    pub(super) fn decide(&self) -> Decision {
        if !self.is_refused || self.has_worked || !self.is_error {
            return Decision::Unrelated;
        }
        match self.mark {
            Some(ResponseMark::NothingDone) if self.is_rejection => Decision::AlreadyMarked,
            // The handler has marked the response itself, as with `discard` or `leave_unfinished`.
            Some(_) => Decision::Unrelated,
            // A `Rejection` marks its own response if no work was done. This one has no mark, so
            // work may have been done.
            None if self.is_rejection => Decision::Unrelated,
            None if self.has_continued && !self.has_status_of_refusal => Decision::FailedLater,
            None => Decision::MarkNothingDone,
        }
    }
}
