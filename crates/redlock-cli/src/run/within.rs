//! Runs the command as the work of `redlock once`, which holds the lock of its key meanwhile.

use redlock_core::{Lease, Redlock};

use super::{Listeners, Run};
use crate::failure::{Failure, UNAVAILABLE};

/// What has become of a command.
pub(crate) enum Ending {
    /// The command has exited with 0, and nobody had asked it to end.
    Succeeded,
    /// No process of the command has existed.
    NotStarted(Failure),
    Failed(Failure),
    /// The command has exited with 0 after a signal, so it may have left work undone.
    AskedToEnd,
}

pub(crate) struct Supervised {
    pub(crate) ending: Ending,
    /// The messages that may be printed only when no lock is held.
    pub(crate) postponed_messages: Vec<String>,
}

impl Run {
    /// Like [`execute`](Self::execute), but the command also gets `variables`, and is also stopped
    /// before the `outer` lease runs out.
    pub(crate) async fn execute_within(
        &self,
        outer: &Lease,
        variables: &[(&str, Option<String>)],
        redlock: &Redlock,
        listeners: &mut Listeners,
    ) -> Supervised {
        let not_started = |failure| Supervised {
            ending: Ending::NotStarted(failure),
            postponed_messages: Vec::new(),
        };
        let locked = tokio::select! {
            biased;
            loss = self.runs_out(outer, redlock.config()) => Err(Failure::new(UNAVAILABLE, loss)),
            locked = listeners.or_signal(self.lock(redlock)) => locked,
        };
        let guard = match locked {
            Ok(guard) => guard,
            Err(failure) => return not_started(failure),
        };
        let (mut process, mut writes) = match self.start(&guard, variables) {
            Ok(started) => started,
            Err(failure) => return not_started(failure),
        };

        let supervised =
            self.supervise(&mut process, &guard, Some(outer), redlock, listeners, &mut writes);
        let ended = supervised.await;
        process.dismiss_watchdog();
        let ending = match ended {
            Ok(0) if process.was_asked_to_end() => Ending::AskedToEnd,
            Ok(0) => Ending::Succeeded,
            Ok(code) => Ending::Failed(Failure::new(code, "")),
            Err(failure) => Ending::Failed(failure),
        };
        Supervised { ending, postponed_messages: process.postponed_messages().to_vec() }
    }
}
