//! Warns if one name is locked in two ways that do not exclude each other.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::key::{FORMS, Key};
use crate::tasks::reporter;

/// The number of entries in the table, which take 32 KiB together. Each name is hashed to one
/// entry, and overwrites any other name there. So two ways of locking a name are noticed only if
/// the two locks are close in time, which is also when the mistake does harm.
const ENTRIES: usize = 4096;

/// The bit of an entry that says that the lock is that of a reader or a writer.
const READ_WRITE: u64 = 0b100;

/// The bits of an entry that describe the way in which the name was locked.
const WAYS: u64 = FORMS | READ_WRITE;

/// The kinds of locks. Each kind uses its own keys on the servers, so locks of different kinds
/// never exclude each other.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LockKind {
    Ordinary,
    ReadWrite,
    Permit,
}

/// The names that were requested recently, and in which way.
pub(crate) struct RecentNames {
    /// Each entry is the hash of a name. Its lowest bits, [`WAYS`], are overwritten with the
    /// way in which the name was locked.
    entries: Box<[AtomicU64]>,
    /// The warnings that were logged already. [`FORMS`] and [`READ_WRITE`] each stand for one
    /// warning.
    warned: AtomicU64,
}

impl RecentNames {
    pub(crate) fn new() -> Self {
        let entries = (0..ENTRIES).map(|_| AtomicU64::new(0)).collect();
        Self { entries, warned: AtomicU64::new(0) }
    }

    /// Records a lock request, and warns if the previous request for the same name locked it in
    /// another way. `lock_name` is the request's name in logs, or empty.
    pub(crate) fn note(&self, key: &Key, kind: LockKind, lock_name: &'static str) {
        let (hash, way) = match kind {
            LockKind::Ordinary => (key.name_hash(), 0),
            LockKind::ReadWrite => (key.name_hash(), READ_WRITE),
            // A program may intentionally use one name for both a lock and permits. So permits get
            // another hash, and are compared only with each other.
            LockKind::Permit => (!key.name_hash(), 0),
        };
        let entry = (hash & !WAYS) | way | (key.name_hash() & FORMS);
        let place = (hash >> WAYS.count_ones()) as usize % ENTRIES;
        let previous = self.entries[place].swap(entry, Ordering::Relaxed);
        // If the two entries differ only in the bits of `WAYS`, the same name was locked in two
        // different ways. They still exclude each other if they have a form in common.
        if let differences @ 1..=WAYS = previous ^ entry {
            let shares_a_form = previous & entry & FORMS != 0;
            let conflicts = if shares_a_form { differences & READ_WRITE } else { differences };
            self.warn(conflicts, lock_name);
        }
    }

    #[cold]
    fn warn(&self, differences: u64, lock_name: &'static str) {
        let new = differences & !self.warned.fetch_or(differences, Ordering::Relaxed);
        let name = (!lock_name.is_empty()).then_some(lock_name);
        if new & FORMS != 0 {
            reporter::warn!(
                name,
                "one name is locked in two ways that do not exclude each other: hashed, as by a \
                 key function, and unchanged; pass `Key::hashed(…)` to `lock` and `lock_all`, \
                 and deploy that as a change of the key (see \"Changing a key\" in the guide `keys` \
                 of tower-redlock)"
            );
        }
        if new & READ_WRITE != 0 {
            reporter::warn!(
                name,
                "one name is locked in two ways that do not exclude each other: by an ordinary \
                 lock, and by a reader or writer; replace the ordinary lock with `.write()` or \
                 `Locked<_, Write>`, and deploy that as a change of the key (see \"Changing a key\" \
                 in the guide `keys` of tower-redlock)"
            );
        }
    }
}
