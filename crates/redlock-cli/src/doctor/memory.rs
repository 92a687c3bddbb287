//! Reports how full a server's memory is. A full server grants no locks: it either refuses writes, or evicts keys and
//! is quarantined.

use redlock_core::{MemoryFacts, ServerFacts};
use serde_json::{Value, json};

/// The memory use, as it appears in the line of facts.
pub(super) fn summary(memory: MemoryFacts) -> String {
    let used = match memory.limit.zip(memory.percent) {
        Some((limit, percent)) => format!("memory {percent}% of {}", megabytes(limit)),
        None => format!("memory {} without a limit", megabytes(memory.used)),
    };
    match memory.evicted_keys {
        Some(evicted @ 1..) => format!("{used}, evicted_keys {evicted}"),
        _ => used,
    }
}

pub(super) fn warning(memory: MemoryFacts) -> Option<String> {
    let percent = memory.percent.filter(|_| memory.is_nearly_full)?;
    let effect = match memory.evicts {
        true => {
            "evicts keys, and by default grants no locks until one max_ttl after the last eviction"
        }
        false => "grants no locks",
    };
    Some(format!(
        "Its memory is {percent}% full. At the limit, the server {effect}. Raise `maxmemory`, or move the locks \
         to a server that is not used as a cache."
    ))
}

pub(super) fn json(memory: MemoryFacts) -> Value {
    json!({
        "used_bytes": memory.used,
        "limit_bytes": memory.limit,
        "used_percent": memory.percent,
        "evicted_keys": memory.evicted_keys,
        "warning": warning(memory),
    })
}

/// The advice for a server in quarantine, if an eviction is the reason.
pub(super) fn advice_on_eviction(facts: &ServerFacts) -> Option<String> {
    let has_evicted = match facts.is_quarantined {
        true => facts.has_evicted,
        // The record does not show a quarantine yet, because no process with write access has noticed the eviction.
        false => {
            let memory = facts.memory?;
            facts.epoch.is_some() && memory.evicts && memory.evicted_keys > Some(0)
        }
    };
    has_evicted.then(|| {
        "It has evicted keys, which may have included locks. The server votes again when a connected service or job \
         has seen no eviction for that time. Keep its memory use below `maxmemory`. Alternatively, set \
         REDLOCK_CHECKS_EVICTION=warn in all processes, and accept that an evicted lock can get a second holder."
            .into()
    })
}

/// In the unit that `redis.conf` calls `mb`.
fn megabytes(bytes: u64) -> String {
    format!("{:.1} MB", bytes as f64 / f64::from(1 << 20))
}
