//! Locks on a server that has [evicted](super::eviction) keys: each one also has an *entry* in the record of the server.
//!
//! `scripts/entries.lua` has the stored format, `scripts/with_entries.lua` the operations, and
//! `scripts/sweep.lua` removes the entries that have ended.

use std::time::Duration;

use super::scripts::{WITH_ENTRIES, invoke};
use crate::client::resp::Requests;
use crate::clock::millis;
use crate::key::Key;
use crate::node::lane::call::Call;
use crate::node::lane::link::ScriptBy;
use crate::protocol::op::Op;

/// Writes a call on locks as one call of the script. Its reply has the same form as without entries.
pub(super) fn encode_with_entries(
    requests: &mut Requests,
    call: &Call,
    by: ScriptBy,
    record: &Key,
) {
    let pending = match call {
        Call::PendingReleases(releases) => &releases[..],
        _ => &[],
    };
    let commands = call.commands().iter().map(|one| (one.op(), one.key(), one.token()));
    let locks = commands.chain(pending.iter().map(|one| (Op::Release, &one.key, &one.token)));
    let count = call.commands().len() + pending.len();
    // If a hand-off had to be sent again, later commands on the key could overtake it.
    let by = if matches!(call, Call::HandOff(..)) { ScriptBy::Source } else { by };
    let mut script = invoke(requests, &WITH_ENTRIES, by, (1 + count, 1 + 3 * count));
    script.arg(record.as_bytes());
    for (_, key, _) in locks.clone() {
        script.arg(key.as_bytes());
    }
    script.arg(if matches!(call, Call::Single(_)) { "one" } else { "each" });
    for (op, _, token) in locks {
        let (name, ttl) = match op {
            Op::Acquire { ttl, .. } | Op::Restore { ttl } => ("acquire", ttl),
            Op::Extend { ttl } | Op::Renew { ttl } => ("extend", ttl),
            Op::Expire { ttl } => ("expire", ttl),
            op if op.is_release() => ("release", Duration::ZERO),
            _ => ("read", Duration::ZERO),
        };
        script.arg(name).arg(token.as_str()).number(millis(ttl).max(1));
    }
}
