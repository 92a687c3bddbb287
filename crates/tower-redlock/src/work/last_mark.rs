//! Recognizes a response that a middleware has built from a marked one.
//!
//! A middleware that puts errors into an envelope often builds a new response, which lacks the
//! [`ResponseMark`]. So the request also remembers its last mark. That mark is only a hint, because the
//! middleware may have done work of its own, as a batch does.

use http::StatusCode;

use super::ResponseMark;
use super::verdict::Answer;

/// The most recent marked response of a request.
#[derive(Clone, Copy)]
pub(super) struct LastMark {
    pub(super) mark: ResponseMark,
    pub(super) status: StatusCode,
    pub(super) marked_by: MarkedBy,
}

/// Where a marked response was seen.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum MarkedBy {
    /// The handler has built the response. It may have returned another one, as in
    /// `result.unwrap_or(record.discard(…))`.
    Handler,
    /// A `RedlockLayer` has returned the response.
    LockLayer,
}

impl LastMark {
    /// Returns whether a response without a mark was probably built from the marked one.
    pub(super) fn fits(self, status: StatusCode, answer: Answer) -> bool {
        // Each gRPC response has the status 200, so that status shows nothing.
        if status == self.status && status != StatusCode::OK {
            return true;
        }
        match answer {
            Answer::Success => false,
            Answer::Failure if self.mark == ResponseMark::Unfinished => true,
            // If only the handler has seen the mark, another error may be its final response.
            Answer::Failure | Answer::Refusal | Answer::RefusedLock => {
                self.marked_by == MarkedBy::LockLayer
            }
        }
    }
}
