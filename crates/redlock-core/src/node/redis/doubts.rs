//! Decides whether a lane may go back to a connection that has missed a deadline.
//!
//! A [lane](crate::node::lane) keeps such a *late connection* while it opens a new one, and may use
//! it again if it catches up. The late connection then skips the handshake that a new one would
//! run. So it must not be used again once any other connection has found a problem that a handshake
//! would reveal: another server at the address, or a server that fails a check.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::cause::CauseKind;

/// Counts how often connections to one address have found another server, or a server that fails a
/// check. A connection remembers the count from its own handshake, and is *in doubt* as soon as the
/// count has grown: it is not used again after a missed deadline.
#[derive(Debug, Default)]
pub(crate) struct Doubts(Mutex<DoubtsState>);

#[derive(Debug, Default)]
struct DoubtsState {
    /// The run id that a connection to the address has seen last.
    run_id: Option<Arc<str>>,
    count: u64,
}

impl Doubts {
    /// Records the run id that a connection has seen, and returns the count. A missing run id does
    /// not count as another server, because a busy server answers `INFO` with an error.
    pub(super) fn saw(&self, run_id: Option<Arc<str>>) -> u64 {
        let mut state = self.0.lock();
        if run_id.is_some() && state.run_id != run_id {
            state.run_id = run_id;
            state.count += 1;
        }
        state.count
    }

    /// Records that the server at the address has failed a check.
    pub(super) fn failed_check(&self) {
        self.0.lock().count += 1;
    }

    pub(super) fn count(&self) -> u64 {
        self.0.lock().count
    }
}

/// True if a handshake that fails with this `kind` has found a server that must not vote on any
/// connection. Other failures, such as `maxclients` or an outdated password, affect only new
/// connections.
pub(super) const fn rules_out_server(kind: CauseKind) -> bool {
    matches!(
        kind,
        CauseKind::NotPrimary
            | CauseKind::NotRedis
            | CauseKind::QuotedPrefix
            | CauseKind::Unsuitable
            | CauseKind::WrongUrl
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_stays_in_doubt_even_if_its_server_returns_to_the_address() {
        let doubts = Doubts::default();
        let first = doubts.saw(Some("first".into()));
        assert_eq!(doubts.saw(Some("first".into())), first);
        assert_eq!(doubts.saw(None), first);

        doubts.saw(Some("second".into()));
        let returned = doubts.saw(Some("first".into()));
        assert_ne!(doubts.count(), first);
        assert_eq!(doubts.count(), returned);

        doubts.failed_check();
        assert_ne!(doubts.count(), returned);
    }
}
