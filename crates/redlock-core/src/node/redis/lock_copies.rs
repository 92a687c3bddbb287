//! Locks on a server that [evicts](super::eviction) keys.
//!
//! If a server evicted the key of a lock, it could grant the lock a second time. So on such a
//! server each lock also has an *eviction-proof copy* in the server record, a hash without a TTL.
//! The Lua scripts and the stored fields call a copy an `entry`. `scripts/entries.lua` has the
//! stored format, and `scripts/with_entries.lua` has the operations. Consecutive acquisitions of a
//! batch share one call of that script, and the releases of a batch share another call.
//!
//! The [eviction notice](crate::quarantine::state::Incarnation::notice), a field of the server
//! record, tells all processes to write copies:
//!
//! 1. The first eviction sets the notice, and begins a quarantine. Unlike other quarantines, it
//!    keeps the fencing counters and the id of the server's incarnation. During it, each lock
//!    without a copy either expires, or gets a copy when its holder sets the key again (a
//!    *reclaim*).
//! 2. The notice stays after that quarantine, so further evictions need no new quarantine.
//! 3. A quarantine for any other reason removes the notice. During such a quarantine, reads and
//!    releases still use the remaining copies.
//! 4. A `durable` server keeps the notice through a restart, but repeats the quarantine of step 1.
//!    When that quarantine ends, the notice is removed if the server can't evict any more, and has
//!    evicted nothing since the restart.
//!
//! Copies don't expire by themselves. So each read of the server's state may run one step of the
//! *sweep* (`scripts/sweep.lua`), which removes the expired copies from one page of 1,024 fields of
//! the server record. The `swept` field stores the number of the next page, so all processes share
//! one sweep. While the steps free much memory, `supervisor/poll.rs` reads the state more often.

use std::time::Duration;

use super::encode::reads_all_at_once;
use super::scripts::{WITH_ENTRIES, invoke};
use crate::client::resp::Requests;
use crate::clock::millis;
use crate::key::Key;
use crate::node::lane::call::Call;
use crate::node::lane::link::{Dialect, ScriptBy};
use crate::protocol::op::Op;

/// True if `call` is an acquisition or a restore, and so may share a script call with adjacent
/// ones.
///
/// Other operations must not share that script call. Once a script has written anything, a server
/// whose memory is full allows all further writes of the script. So after a release in the same
/// call, a full server would grant new locks.
pub(super) fn is_acquisition(call: &Call) -> bool {
    matches!(call, Call::Single(one) if matches!(one.op(), Op::Acquire { .. } | Op::Restore { .. }))
}

/// Writes one call, or several acquisitions, as one call of `with_entries.lua`. A single call gets
/// the same reply as on a server without copies. Several acquisitions get an array of replies.
pub(super) fn encode_with_copies(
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
    // A hand-off, which releases a key and acquires it for the next waiter, sends the whole script.
    // If it had to be resent after `NOSCRIPT`, later commands on the key could overtake it.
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
