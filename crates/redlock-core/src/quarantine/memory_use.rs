//! How full a server is, and what it does when it is full.

/// A server counts as nearly full once it uses this percentage of its `maxmemory`.
const NEARLY_FULL_PERCENT: u64 = 80;

/// The percentage below which a server stops being nearly full. The gap to `NEARLY_FULL_PERCENT`
/// keeps a server that hovers at the threshold from being logged again and again.
const HAS_ROOM_PERCENT: u64 = 70;

/// The memory of a server, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MemoryUse {
    pub(crate) used: u64,
    /// The server's `maxmemory` setting. Zero means that there is no limit.
    pub(crate) limit: u64,
    pub(crate) policy: Policy,
}

/// What a full server does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Policy {
    /// The server rejects writes.
    NoEviction,
    /// The server evicts only keys with a TTL, which includes locks but not the server record.
    Volatile,
    /// The server may evict any key.
    AllKeys,
}

impl Policy {
    /// Classifies a value of the server's `maxmemory-policy` setting.
    pub(crate) fn of(name: &str) -> Self {
        match name {
            "noeviction" => Self::NoEviction,
            _ if name.starts_with("volatile-") => Self::Volatile,
            _ => Self::AllKeys,
        }
    }
}

impl MemoryUse {
    /// Returns `used` as a percentage of `limit`, or 0 if the server has no limit.
    pub(crate) fn percent(self) -> u64 {
        self.used.saturating_mul(100).checked_div(self.limit).unwrap_or_default()
    }

    /// True if the server uses at least [`NEARLY_FULL_PERCENT`] of its limit. A server that
    /// `was_nearly_full` stays so until it uses less than [`HAS_ROOM_PERCENT`].
    pub(crate) fn is_nearly_full(self, was_nearly_full: bool) -> bool {
        self.percent() >= if was_nearly_full { HAS_ROOM_PERCENT } else { NEARLY_FULL_PERCENT }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_stays_nearly_full_until_it_has_clearly_more_room() {
        let mut is_nearly_full = false;
        let policy = Policy::NoEviction;
        let seen = [79, 80, 70, 69, 79, 300].map(|used| {
            is_nearly_full = MemoryUse { used, limit: 100, policy }.is_nearly_full(is_nearly_full);
            is_nearly_full
        });
        assert_eq!(seen, [false, true, true, false, false, true]);
        assert!(!MemoryUse { used: u64::MAX, limit: 0, policy }.is_nearly_full(true));
    }
}
