//! Locks on a server that has [evicted](super::eviction) keys: each one also has an *entry* in the record of the server.
//!
//! `scripts/entries.lua` has the stored format, `scripts/with_entries.lua` the operations, and
//! `scripts/sweep.lua` removes the entries that have ended.
//!
//! The quarantine after an eviction does not close the record of the server, and keeps the counters. It leaves the notice that
//! turns entries on. Every other quarantine removes the notice. The entries then stay until they end, and reads and releases still
//! use them during that quarantine. A durable server keeps its notice through a restart, and loses it at the end of the following
//! quarantine if it has evicted nothing and can't evict.
//!
//! Consecutive acquisitions of a batch share one call of the script, and so do its releases.
//!
//! While the record may have entries, each read of the state is also a step of the *sweep*, which removes the ended entries of one
//! page. The field `swept` has its position, so all processes share one sweep. `recovery/poll.rs` reads more often while the steps
//! free much memory.

use std::time::Duration;

use super::encode::reads_all_at_once;
use super::scripts::{WITH_ENTRIES, invoke};
use crate::client::resp::Requests;
use crate::clock::millis;
use crate::key::Key;
use crate::node::lane::call::Call;
use crate::node::lane::link::{Dialect, ScriptBy};
use crate::protocol::op::Op;

/// Whether a call can share the call of the script with its neighbors. Only acquisitions do, because on a full server the
/// write of another operation would let them pass.
pub(super) fn is_acquisition(call: &Call) -> bool {
    matches!(call, Call::Single(one) if matches!(one.op(), Op::Acquire { .. } | Op::Restore { .. }))
}

/// Writes a call on locks, or several acquisitions, as one call of the script. The reply to one call has the same form as
/// without entries, and that to several is an array.
pub(super) fn encode_with_entries(
    requests: &mut Requests,
    calls: &[Call],
    by: ScriptBy,
    dialect: Dialect,
    record: &Key,
) {
    let pending = match calls {
        [Call::PendingReleases(releases)] => &releases[..],
        _ => &[],
    };
    let commands = calls.iter().flat_map(Call::commands);
    let commands = commands.map(|one| (one.op(), one.key(), one.token()));
    let locks = commands.chain(pending.iter().map(|one| (Op::Release, &one.key, &one.token)));
    let count = locks.clone().count();
    let reads_all = matches!(calls, [Call::Releases(_)]) && reads_all_at_once(dialect, count);
    // If a hand-off had to be sent again, later commands on the key could overtake it.
    let by = if matches!(calls, [Call::HandOff(..)]) { ScriptBy::Source } else { by };
    let arguments = 1 + 3 * count + usize::from(reads_all);
    let mut script = invoke(requests, &WITH_ENTRIES, by, (1 + count, arguments));
    script.arg(record.as_bytes());
    for (_, key, _) in locks.clone() {
        script.arg(key.as_bytes());
    }
    script.arg(if matches!(calls, [Call::Single(_)]) { "one" } else { "each" });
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
    if reads_all {
        script.arg("read all keys at once");
    }
}
