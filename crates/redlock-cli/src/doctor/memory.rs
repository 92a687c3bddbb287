//! Reports how full a server's memory is, and what that means for locks.

use redlock_core::__private::{MemoryFacts, ServerFacts};
use serde_json::{Value, json};

/// Describes the server's memory use, for the line of the report that lists the facts about that
/// server.
pub(super) fn summary(memory: MemoryFacts) -> String {
    let used = match memory.limit.zip(memory.percent) {
        Some((limit, percent)) => format!("memory {percent}% of {}", megabytes(limit)),
        None => format!("memory {} without a limit", megabytes(memory.used)),
    };
    let used = match memory.evicted_keys {
        Some(evicted @ 1..) => format!("{used}, evicted_keys {evicted}"),
        _ => used,
    };
    if !memory.keeps_copies {
        return used;
    }
    let effect = if protects_locks(memory) {
        "They protect locks against evictions"
    } else {
        "Its `allkeys-*` policy can evict them too"
    };
    format!(
        "{used}. The server keeps entries, which are copies of its locks in a key without a TTL. \
         {effect}. Entries cost CPU time."
    )
}

/// Whether the locks outlast evictions, because the server record has a copy of each (its entry).
/// The copies are no protection under an `allkeys-*` policy, which can evict the server record
/// itself.
fn protects_locks(memory: MemoryFacts) -> bool {
    memory.keeps_copies && !memory.evicts_all_keys
}

pub(super) fn warning(memory: MemoryFacts) -> Option<String> {
    if !memory.is_nearly_full {
        return None;
    }
    let percent = memory.percent?;
    let effect = match memory {
        MemoryFacts { evicts: false, .. } => {
            "At the limit, the server grants no locks. Raise `maxmemory`."
        }
        MemoryFacts { evicts_all_keys: true, .. } => {
            "Under its `allkeys-*` policy, each eviction can stop locks for --max-ttl. To replace \
             the policy safely, follow docs/operate/eviction.md#changing-the-policy."
        }
        MemoryFacts { keeps_copies: true, .. } => return None,
        _ => {
            "After its first eviction, it grants no locks for --max-ttl. From then on, its locks \
             are protected against evictions."
        }
    };
    Some(format!("Its memory is {percent}% full. {effect}"))
}

pub(super) fn json(memory: MemoryFacts) -> Value {
    json!({
        "used_bytes": memory.used,
        "limit_bytes": memory.limit,
        "used_percent": memory.percent,
        "evicted_keys": memory.evicted_keys,
        "keeps_entries": memory.keeps_copies,
        "locks_protected": protects_locks(memory),
        "warning": warning(memory),
    })
}

/// The advice for a server in quarantine, if an eviction is the reason.
pub(super) fn advice_on_eviction(facts: &ServerFacts) -> Option<String> {
    let has_evicted = if facts.is_quarantined {
        facts.has_evicted
    } else {
        // The server record does not show a quarantine yet, because no process with write access
        // has noticed the eviction.
        let memory = facts.memory?;
        facts.epoch.is_some() && memory.evicts && memory.evicted_keys > Some(0)
    };
    if has_evicted && facts.memory.is_some_and(|memory| memory.evicted_keys == Some(0)) {
        return Some(
            "It may have evicted locks before its last restart or CONFIG RESETSTAT, which erase \
             the count of evicted keys. A connected service or job ends the quarantine."
                .into(),
        );
    }
    has_evicted.then(|| {
        "It has evicted keys, which may have included locks. A connected service or job ends the \
         quarantine, and locks are protected against evictions afterwards. If the quarantine \
         begins again, replace an `allkeys-*` policy by the steps in \
         docs/operate/eviction.md#changing-the-policy."
            .into()
    })
}

/// Formats a size in units of 1,048,576 bytes, which `redis.conf` calls `mb`.
fn megabytes(bytes: u64) -> String {
    format!("{:.1} MB", bytes as f64 / f64::from(1 << 20))
}
