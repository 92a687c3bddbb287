//! Decides whether a retry may run after the first lock of a handler was refused.

use super::ResponseMark;

/// What follows from a refused lock for the response of the handler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// The response gets [`ResponseMark::NothingDone`], so that a retry runs.
    MarkNothingDone,
    /// The response is a `Rejection` that has set this mark itself.
    AlreadyMarked,
    /// The handler has continued after the refusal, and has then failed. It may have done work in
    /// between, so the response gets no mark.
    FailedLater,
    /// No refusal explains the response, or the handler has decided itself.
    Unrelated,
}

/// Everything that the decision depends on.
#[derive(Clone, Copy, Debug)]
pub(super) struct RefusalFacts {
    /// The handler's first lock was refused, and the handler has requested no other since.
    pub(super) is_refused: bool,
    /// The handler has called `begin_work` or `Rejection::after_work`.
    pub(super) has_worked: bool,
    /// The handler has awaited something since the refusal.
    pub(super) has_continued: bool,
    /// The response is an error, in HTTP or in gRPC.
    pub(super) is_error: bool,
    /// The response has the status with which the layers answer a refused lock.
    pub(super) has_status_of_refusal: bool,
    /// The response comes from a `Rejection`.
    pub(super) is_rejection: bool,
    pub(super) mark: Option<ResponseMark>,
}

impl RefusalFacts {
    /// The first matching case applies.
    pub(super) fn decide(&self) -> Decision {
        if !self.is_refused || self.has_worked || !self.is_error {
            return Decision::Unrelated;
        }
        match self.mark {
            Some(ResponseMark::NothingDone) if self.is_rejection => Decision::AlreadyMarked,
            // The handler has marked the response itself, as with `discard` or `leave_unfinished`.
            Some(_) => Decision::Unrelated,
            // A `Rejection` marks its own response if no work was done, and this one has not.
            None if self.is_rejection => Decision::Unrelated,
            None if self.has_continued && !self.has_status_of_refusal => Decision::FailedLater,
            None => Decision::MarkNothingDone,
        }
    }
}
