//! Chooses the value at which a server's fencing counters restart when its quarantine ends.
//!
//! A server that lost its data has forgotten its counters too. When it votes again, its counters
//! must be at or above every fencing token that it granted before. So all its counters restart at
//! one value: the largest counter on a majority of servers that kept their data. For example, if
//! the other two of three servers have the largest counters 8 and 5, all counters restart at 8.
//!
//! The counters of the other servers are read only after the quarantine has lasted for its full
//! length, so that every lock that relied on the lost data has ended.

#![cfg_attr(not(feature = "__verify"), allow(unreachable_pub))]
#![allow(clippy::exhaustive_enums, clippy::exhaustive_structs, reason = "public to checkers only")]

use crate::protocol::votes::majority;

/// The state of one server of the group, as the supervisor reads it before it ends a quarantine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerState {
    /// The server kept its data. Either it votes, or it is in quarantine for a reason other than a
    /// loss of data.
    Kept {
        /// The largest fencing counter of the server.
        highest: u64,
        /// The server's floor (see [`QuarantineEnd::floor`]), or 0 if it has none.
        floor: u64,
    },
    /// The server lost its data, and its quarantine has lasted for its full length.
    Lost,
    /// The server lost its data, and its quarantine may not end yet.
    Waiting,
    /// The server did not answer, or rejected the request.
    Unknown,
}

/// The values for the fencing counters of the servers whose quarantine ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuarantineEnd {
    /// The value at which all counters restart.
    pub value: u64,
    /// The value at which the counters restarted when a majority last lost its data, or 0 if that
    /// has never happened. After such a loss, the counters restart at the time on the servers'
    /// clocks, unless a known counter is larger. A server whose counters are restored from other
    /// servers copies their largest floor.
    pub floor: u64,
}

/// Returns the values for the counters of the servers that lost their data. Returns `None` if no
/// quarantine can end yet, because neither a majority of `servers` is `Kept`, nor a majority is
/// `Lost`.
///
/// `clock` is the time on the servers' clocks in microseconds. It is used only if a majority lost
/// its data.
#[must_use]
pub fn quarantine_end(servers: &[ServerState], clock: u64) -> Option<QuarantineEnd> {
    let mut kept = 0;
    let mut lost = 0;
    let mut value = 0;
    let mut floor = 0;
    for server in servers {
        match *server {
            ServerState::Kept { highest, floor: its_floor } => {
                kept += 1;
                value = value.max(highest);
                floor = floor.max(its_floor);
            }
            ServerState::Lost => lost += 1,
            ServerState::Waiting | ServerState::Unknown => {}
        }
    }
    let quorum = majority(servers.len());
    if kept >= quorum {
        Some(QuarantineEnd { value, floor })
    } else if lost >= quorum {
        let value = clock.max(value);
        Some(QuarantineEnd { value, floor: value })
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::ServerState::{Lost, Unknown, Waiting};
    use super::*;

    const fn kept(highest: u64) -> ServerState {
        ServerState::Kept { highest, floor: 0 }
    }

    #[test]
    fn servers_begin_at_the_largest_counter_of_a_majority_that_kept_its_data() {
        let restored = |value| Some(QuarantineEnd { value, floor: 0 });

        assert_eq!(quarantine_end(&[kept(8), kept(5), Lost], 99), restored(8));
        assert_eq!(quarantine_end(&[kept(8), kept(5), Waiting], 99), restored(8));
        assert_eq!(quarantine_end(&[kept(8), kept(5), kept(6)], 99), restored(8));
        assert_eq!(quarantine_end(&[kept(3)], 99), restored(3));

        let with_floor = ServerState::Kept { highest: 7, floor: 4 };
        assert_eq!(
            quarantine_end(&[with_floor, kept(5), Lost], 99),
            Some(QuarantineEnd { value: 7, floor: 4 })
        );
    }

    #[test]
    fn servers_begin_at_the_time_if_a_majority_lost_its_data() {
        let by_clock = |value| Some(QuarantineEnd { value, floor: value });
        assert_eq!(quarantine_end(&[kept(8), Lost, Lost], 99), by_clock(99));
        assert_eq!(quarantine_end(&[kept(8), Lost, Lost], 5), by_clock(8));
        assert_eq!(quarantine_end(&[Unknown, Lost, Lost], 99), by_clock(99));
        assert_eq!(quarantine_end(&[Lost], 99), by_clock(99));
    }

    /// A server that does not answer may have kept a larger counter.
    #[test]
    fn servers_stay_closed_without_a_majority_that_kept_or_lost_its_data() {
        for waiting in [
            [kept(8), Lost, Unknown],
            [kept(8), Lost, Waiting],
            [Lost, Waiting, Waiting],
            [Lost, Unknown, Unknown],
        ] {
            assert_eq!(quarantine_end(&waiting, 99), None, "{waiting:?}");
        }
        assert_eq!(quarantine_end(&[], 99), None);
    }
}
