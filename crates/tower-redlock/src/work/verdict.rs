//! The one rule that decides what becomes of a record after its handler.
//!
//! **Once work may have been done, only the handler ends the request.** Otherwise the error of an argument or of a
//! middleware would be replayed for ever in place of a receipt, or would erase the only trace of a charge.

use http::{HeaderMap, StatusCode};

use super::{Mark, Progress};
use crate::grpc;

/// What becomes of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The handler has saved the response in its own transaction.
    #[cfg(feature = "sql")]
    Saved { expires_at: u64 },
    /// The response replaces the attempt.
    Store,
    /// The attempt stays, so the request counts as interrupted.
    Keep,
    /// The attempt is removed, so a retry is a new request.
    Remove,
}

/// What the status of a response says, in HTTP or in gRPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    Success,
    /// A 3xx or a 4xx: a decision of the handler, such as a declined card, or a check that has failed before the handler.
    Refusal,
    /// A 5xx or a timeout, which says nothing about the work.
    Failure,
    /// The rejection of a lock. Whatever its status is, it is no decision on the work.
    RefusedLock,
}

impl Answer {
    pub(crate) fn of(
        status: StatusCode,
        headers: &HeaderMap,
        trailers: Option<&HeaderMap>,
    ) -> Self {
        if status.is_server_error() || status == StatusCode::REQUEST_TIMEOUT {
            return Self::Failure;
        }
        let code = headers.get(grpc::STATUS).or_else(|| trailers?.get(grpc::STATUS));
        match code.map(|code| code.as_bytes()) {
            None | Some(b"0") if status.is_success() => Self::Success,
            // CANCELLED, UNKNOWN, DEADLINE_EXCEEDED, UNIMPLEMENTED, INTERNAL, UNAVAILABLE and DATA_LOSS
            Some(b"1" | b"2" | b"4" | b"12" | b"13" | b"14" | b"15") => Self::Failure,
            _ => Self::Refusal,
        }
    }
}

/// The reason why a layer does not want to store a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Excluded {
    ByRecordIf,
    /// The 404 of a router, or a 401 for a caller that the layer has guessed.
    ByDefault,
}

/// A response that the handler has probably meant to be final, and whose request stays unfinished.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Mistake {
    /// A success after `begin_work` lacks `finish`.
    NotFinished,
    /// A 5xx or a timeout follows `finish`.
    Failure,
    /// The layer does not want to store the response after `finish`.
    Excluded,
    /// The rejection of a lock follows `finish`.
    RefusedLock,
}

/// Everything that the verdict depends on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Facts {
    /// The policy is not `Unfinished::Rerun`.
    pub(crate) stores_attempts: bool,
    /// The policy is `Unfinished::Refuse`.
    pub(crate) refuses_retries: bool,
    /// An earlier attempt is unfinished.
    pub(crate) is_retry: bool,
    pub(crate) progress: Progress,
    pub(crate) mark: Option<Mark>,
    pub(crate) answer: Answer,
    pub(crate) excluded: Option<Excluded>,
}

impl Facts {
    /// The rule. The first case that matches decides.
    pub(crate) fn verdict(&self) -> Verdict {
        use Answer::{Failure, Refusal, Success};
        use Verdict::{Keep, Remove, Store};

        match self.mark {
            #[cfg(feature = "sql")]
            Some(Mark::Saved { expires_at }) => return Verdict::Saved { expires_at },
            _ if self.did_nothing() => return if self.is_retry { Keep } else { Remove },
            _ if self.progress == Progress::Begun => return Keep,
            None => {}
            // The layer below has the attempt, and retries have to reach that layer.
            Some(Mark::KeptBelow) if self.excluded.is_some() => {}
            Some(_) => return Keep,
        }
        let has_finished_at_once = self.progress == Progress::Finished && !self.is_retry;
        let may_have_worked = self.stores_attempts && (self.is_retry || self.progress.has_begun());
        match (self.answer, self.excluded) {
            (_, None) if !may_have_worked => Store,
            (_, Some(_)) if !may_have_worked => Remove,
            // Released programs rely on the next two cases. This one lets a client try another card under the same key.
            (Refusal, Some(Excluded::ByRecordIf)) if has_finished_at_once => Remove,
            // This one gives a final 5xx on purpose, because no retry could finish the request.
            (Failure, None) if has_finished_at_once && self.refuses_retries => Store,
            (Success, None) => Store,
            (Refusal, None) if self.progress != Progress::Unaware => Store,
            // Even after `finish`, a failure may be that of a commit in a middleware.
            _ => Keep,
        }
    }

    /// Returns the mark for a layer around this one, if the response is not stored.
    pub(crate) fn mark_for_outer_layer(&self) -> Option<Mark> {
        if self.did_nothing() {
            return Some(Mark::NothingDone);
        }
        let is_kept = self.verdict() == Verdict::Keep || self.mark == Some(Mark::KeptBelow);
        is_kept.then_some(Mark::KeptBelow)
    }

    pub(crate) fn mistake(&self) -> Option<Mistake> {
        if self.verdict() != Verdict::Keep {
            return None;
        }
        match (self.progress, self.mark, self.answer) {
            (Progress::Begun, None, Answer::Success) => Some(Mistake::NotFinished),
            (Progress::Finished, None, Answer::Failure) => Some(Mistake::Failure),
            (Progress::Finished, None, Answer::RefusedLock)
            | (Progress::Finished, Some(Mark::NothingDone), _) => Some(Mistake::RefusedLock),
            (Progress::Finished, None, _) => Some(Mistake::Excluded),
            _ => None,
        }
    }

    /// Returns whether a response that is stored may hide work that was done.
    pub(crate) fn may_hide_work(&self) -> bool {
        self.stores_attempts
            && self.progress == Progress::Finished
            && self.answer == Answer::Failure
    }

    /// Returns whether this attempt has done nothing, whatever an earlier one has done.
    fn did_nothing(&self) -> bool {
        self.mark == Some(Mark::Discarded)
            || (self.mark == Some(Mark::NothingDone) && !self.progress.has_begun())
    }
}
