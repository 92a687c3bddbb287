//! The reply of a server to one command.

use std::sync::Arc;

use super::votes::{ServerAnswer, Vote};
use crate::cause::{Cause, CauseKind};

/// The reply to one command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    /// The server's answer, or the failure to get one.
    Vote(Vote),
    /// The server did not run the command. The command has to be sent again alone, with the full
    /// text of its script.
    Resend,
    /// The server rejected the command, and would reject all further commands on this connection.
    Unfit(Cause),
    /// The server may have lost its data. The command may have been executed, but its answer does
    /// not count.
    Lost(Arc<str>),
}

impl Reply {
    /// True if this reply to a release confirms that the key does not hold our token any more. A
    /// `WRONGTYPE` error confirms that too, because the key then holds the data of another program.
    pub(crate) fn is_released(&self) -> bool {
        match self {
            Self::Vote(vote) => vote.answer.is_vote() || vote.cause == Some(CauseKind::WrongType),
            Self::Resend | Self::Unfit(_) | Self::Lost(_) => false,
        }
    }

    /// Returns the error message, if the command was rejected, has failed, or does not count
    /// because the server may have lost its data.
    pub(crate) fn refusal(&self) -> Option<Arc<str>> {
        match self {
            Self::Vote(vote) => match &vote.answer {
                ServerAnswer::Refused(why) | ServerAnswer::Failed(why) => Some(Arc::clone(why)),
                _ => None,
            },
            Self::Unfit(cause) => Some(Arc::clone(&cause.message)),
            Self::Lost(why) => Some(Arc::clone(why)),
            Self::Resend => None,
        }
    }
}
