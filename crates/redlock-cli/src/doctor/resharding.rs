//! Checks the servers before and while keys move to other groups.
//!
//! A server learns of a resharding from the first process that has `REDLOCK_PREVIOUS` and write
//! access. Until then, the server also accepts a process that has the new groups but lacks
//! `REDLOCK_PREVIOUS`. Such a process could hold the same lock as a process that still uses the
//! previous groups.
//!
//! `redlock doctor` only reports this, and does not prepare the servers itself. A server keeps the
//! settings of the first process that prepares it, even if those settings are wrong. A command that
//! only diagnoses must not risk storing wrong settings.

use std::collections::HashMap;
use std::time::Duration;

use redlock_core::Config;
use redlock_core::config::Safety;
use redlock_core::status::{GroupHealth, ServerAnswer, ServerReport};

use super::{Seen, votes};

/// Why a server would let an old and a new process hold the same lock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Danger {
    reason: &'static str,
    pub(super) advice: &'static str,
}

/// The server has not learned of the resharding.
const UNPREPARED: Danger = Danger {
    reason: "it has no record of this resharding, and would accept a process that lacks \
             `previous` (REDLOCK_PREVIOUS)",
    advice: "Before you deploy these settings, run `redlock run first-contact -- true` with them, and then \
             `redlock doctor --wait`.",
};

/// A process without `REDLOCK_PREVIOUS` has reached the server first.
const BYPASSED: Danger = Danger {
    reason: "a process that lacks `previous` (REDLOCK_PREVIOUS) has used it, and can hold the same lock as a \
             process with the old settings",
    advice: "Stop all processes that use these servers without `previous` (REDLOCK_PREVIOUS). Then raise the \
             epoch, and run `redlock run first-contact -- true` with the new epoch, followed by \
             `redlock doctor --wait`.",
};

/// The conclusion of the report if [`refuse_unprepared`] has found unprepared servers.
pub(super) const RESULT: &str = "do not deploy these settings yet";

/// Marks as refused each server that would let an old and a new process hold the same lock. Returns
/// the dangers by the addresses of these servers.
pub(super) fn refuse_unprepared(
    groups: &mut [GroupHealth],
    seen: &HashMap<String, Seen>,
    config: &Config,
) -> HashMap<String, Danger> {
    let mut dangers = HashMap::new();
    if config.previous().next().is_none() || config.safety() != Safety::Guarded {
        return dangers;
    }
    let facts = |server: &str| seen.get(server)?.facts.as_ref();
    let epoch = |server: &str| facts(server)?.epoch;
    let ours = config.epoch();
    let previous = config.previous().flat_map(|(_, servers)| servers);
    let old_epoch = previous.filter_map(epoch).max();
    // If an old server has the new epoch, `finish-resharding` has begun. The old processes are
    // refused from then on, so no danger is left.
    if old_epoch.is_some_and(|epoch| epoch >= ours) {
        return dangers;
    }
    // A server that votes may have been too slow to report its facts. Such a server may have a
    // server record although `doctor` has not seen one.
    let mut servers = groups.iter().flat_map(|group| &group.servers);
    let is_unsure = servers.any(|one| votes(&one.answer) && facts(&one.server).is_none());
    let reason = |server: &str| match epoch(server) {
        _ if facts(server).is_some_and(|facts| facts.resharding == Some(ours)) => None,
        // This server already has the new epoch or a later one, and no old server reports an epoch.
        // So the resharding is probably over, and the old servers are shut down. That is no danger,
        // unless a server was too slow to report its facts.
        Some(epoch) if epoch >= ours && old_epoch.is_none() => is_unsure.then_some(UNPREPARED),
        Some(epoch)
            if epoch == ours && facts(server).is_some_and(|facts| !facts.is_quarantined) =>
        {
            Some(BYPASSED)
        }
        _ => Some(UNPREPARED),
    };
    // Check only the groups of the new configuration, which come first in `groups`. The remaining
    // groups belong only to the previous configuration, so a new process that lacks
    // `REDLOCK_PREVIOUS` does not use them.
    for group in groups.iter_mut().take(config.groups().count()) {
        let prepared = group.servers.iter().filter(|server| reason(&server.server).is_none());
        if prepared.count() > group.servers.len() / 2 {
            continue;
        }
        for server in &mut group.servers {
            let accepts =
                votes(&server.answer) || matches!(server.answer, ServerAnswer::Quarantined { .. });
            if accepts && let Some(danger) = reason(&server.server) {
                server.answer = ServerAnswer::Refused(danger.reason.into());
                dangers.insert(server.server.clone(), danger);
            }
        }
    }
    dangers
}

/// Takes back the votes of servers whose quarantine no process with these settings can end.
///
/// A read-only health check counts a quarantine that is due as a vote, because the first process
/// ends it. But if a server has lost its data during a move, a process without `previous` can open
/// it only beside a majority that votes. See `caller_is_outsider` in `quarantine.lua`.
pub(super) fn keep_in_quarantine(
    groups: &mut [GroupHealth],
    seen: &HashMap<String, Seen>,
    config: &Config,
) {
    if config.previous().next().is_some() || config.safety() != Safety::Guarded {
        return;
    }
    let needs_previous = |server: &ServerReport| {
        let facts = seen.get(&server.server).and_then(|seen| seen.facts.as_ref());
        facts.is_some_and(|facts| facts.is_quarantined && facts.resharding == facts.epoch)
    };
    for group in groups {
        let waiting = group.servers.iter().filter(|server| needs_previous(server)).count();
        if waiting <= group.servers.len() / 2 {
            continue;
        }
        for server in &mut group.servers {
            if votes(&server.answer) && needs_previous(server) {
                server.answer = ServerAnswer::Quarantined { ready_in: Duration::ZERO };
            }
        }
    }
}
