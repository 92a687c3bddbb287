//! The log events about the state that a server reports.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::{Incarnation, SAME_MAX_TTL, State};
use crate::clock::millis;
use crate::protocol::answer::Vote;
use crate::quarantine::memory_use::Policy;
use crate::quarantine::report::{Quarantine, Reason};
use crate::tasks::reporter;

/// The parts of a state that matter for the log. A new state is logged only if these parts have
/// changed.
#[derive(PartialEq, Eq)]
pub(super) enum Kind<'a> {
    Voting { incarnation: &'a str },
    Evicted,
    Quarantined { number: u64 },
    Refused,
}

impl<'a> Kind<'a> {
    pub(super) fn of(state: &'a State) -> Self {
        match state {
            State::Voting(incarnation) => Self::Voting { incarnation: &incarnation.id },
            State::Quarantined(_) if state.has_evicted() => Self::Evicted,
            State::Quarantined(quarantine) => Self::Quarantined { number: quarantine.number },
            State::Refused(_) => Self::Refused,
        }
    }
}

pub(super) fn log(server: &str, before: Option<&State>, state: &State) {
    let had_data = match before {
        Some(State::Voting(_)) => true,
        Some(State::Quarantined(quarantine)) => !quarantine.is_new(),
        Some(State::Refused(_)) | None => false,
    };
    match state {
        // A server that has evicted its server record also reports `Reason::New`. This arm leaves
        // it out with `evicts_record: false`, because `log_memory` already warns of evictions.
        State::Quarantined(Quarantine {
            time_left: left,
            reason: Reason::New,
            evicts_record: false,
            ..
        }) if had_data => {
            reporter::warn!(
                server,
                for_ms = millis(*left),
                cure = "if it had idempotency records, their retries are handled again: keep such \
                        records on a server with `appendonly yes`, set by the steps in \
                        docs/operate/servers.md#persistence, because an edit of its configuration \
                        alone deletes its data at the next restart",
                "server has lost all of its data, and is in quarantine"
            );
        }
        State::Voting(Incarnation { floor, .. }) if before.is_some() => {
            let counters =
                if *floor == 0 { "new, or restored from a majority" } else { "set by the clock" };
            // The note is a field and not a part of the message, because alerts may match the exact
            // message.
            let note = matches!(before, Some(State::Quarantined(_)))
                .then_some("its quarantine is over, so it can grant locks");
            reporter::info!(note, server, counters, "server votes again");
        }
        State::Voting(_) => reporter::debug!(server, "server votes"),
        // This server has granted no lock since its start, and its quarantine is due. The server
        // votes as soon as the other servers of its group report the same state, so a debug event
        // is enough.
        State::Quarantined(Quarantine { time_left_if_fresh: Some(Duration::ZERO), .. }) => {
            reporter::debug!(server, "server is fresh")
        }
        State::Quarantined(Quarantine {
            time_left: left,
            reason: reason @ Reason::Evicted,
            ..
        }) => {
            reporter::warn!(
                server, for_ms = millis(*left), %reason,
                cure = "run `redlock doctor` if the quarantine begins again",
                "server is in quarantine, and its locks outlast evictions afterwards"
            );
        }
        State::Quarantined(Quarantine { time_left: left, reason, .. }) => {
            let is_long = *left > Duration::from_secs(3);
            let cure = is_long.then_some(
                "in development, shorten the quarantine with ConfigBuilder::max_ttl, with `max_ttl` in a file, or \
                 with REDLOCK_MAX_TTL=2s for Config::from_env",
            );
            let for_ms = millis(*left);
            reporter::info!(server, for_ms, %reason, cure, "server is in quarantine");
        }
        State::Refused(Vote { answer, .. }) => {
            reporter::warn!(server, cause = %answer, "server does not vote for this process");
        }
    }
}

/// Warns if the locks of one process last longer than the quarantine of another, which means that
/// their `max_ttl` differs. Logs nothing if the report `before` already showed that.
pub(super) fn log_lengths(server: &str, before: Option<&State>, now: &State) {
    let was_known = matches!(before, Some(State::Voting(before)) if before.too_short().is_some());
    if let State::Voting(now) = now
        && let Some(shortest) = now.too_short()
        && !was_known
    {
        reporter::warn!(
            server,
            longest_lock_ms = now.longest_lifetime_ms,
            shortest_quarantine_ms = shortest,
            cure = SAME_MAX_TTL,
            "processes have different values of max_ttl"
        );
    }
}

/// Warns when a server comes near its memory limit. Logs nothing if the server evicts keys and
/// already keeps an eviction-proof copy of each lock, because further evictions then do no harm.
pub(super) fn log_memory(server: &str, has_warned: &AtomicBool, state: &State) {
    let State::Voting(Incarnation { memory: Some(memory), notice, .. }) = state else { return };
    let effect = match memory.policy {
        Policy::NoEviction => "grants no locks when it is full",
        _ if notice.is_some() => return,
        Policy::Volatile => "pauses new locks once for max_ttl when it is full",
        Policy::AllKeys => {
            "pauses new locks for max_ttl when it is full, and again whenever it evicts the keys of this library"
        }
    };
    let is_nearly_full = memory.is_nearly_full(has_warned.load(Ordering::Relaxed));
    if !has_warned.swap(is_nearly_full, Ordering::Relaxed) && is_nearly_full {
        let cure = match memory.policy {
            Policy::NoEviction => Some("raise its maxmemory"),
            Policy::Volatile => None,
            Policy::AllKeys => Some(
                "set its maxmemory-policy to volatile-lru by the steps in \
                 docs/operate/eviction.md#changing-the-policy, because a cache without TTLs would \
                 then make it refuse all new writes",
            ),
        };
        reporter::warn!(
            server,
            used_percent = memory.percent(),
            maxmemory = memory.limit,
            cure,
            "server is near its memory limit, and {effect}"
        );
    }
}
