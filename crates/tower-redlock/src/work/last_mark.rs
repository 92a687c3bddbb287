//! Recognizes a response that a middleware has built from a marked one.
//!
//! A middleware that wraps errors in a common format often builds a new response, which lacks the
//! [`ResponseMark`] of the original. So the request's `Work` also remembers the last mark that was
//! seen. The remembered mark is only a hint, because the middleware may have done work of its own.
//! For example, it may run a batch of operations, of which only the last one was rejected.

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
    /// The handler has marked the response, but may have returned a different one. For example,
    /// `result.unwrap_or(record.discard(…))` marks a response even if `result` is `Ok`.
    Handler,
    /// A `RedlockLayer` has returned the response.
    LockLayer,
}

impl LastMark {
    /// Returns true if an unmarked response with this `status` and `answer` was probably built from
    /// the marked response.
    pub(super) fn fits(self, status: StatusCode, answer: Answer) -> bool {
        // An unchanged status suggests that the response was only rewritten. 200 does not count,
        // because every gRPC response has that HTTP status.
        if status == self.status && status != StatusCode::OK {
            return true;
        }
        match answer {
            Answer::Success => false,
            Answer::Failure if self.mark == ResponseMark::Unfinished => true,
            // A mark that has reached a lock layer was really returned, so a middleware must have
            // replaced that response. If only the handler has seen the mark, the handler itself may
            // have chosen to return this other error.
            Answer::Failure | Answer::Declined | Answer::RefusedLock => {
                self.marked_by == MarkedBy::LockLayer
            }
        }
    }
}
