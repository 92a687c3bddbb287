//! Warns once about each key that can't be locked because another program keeps data under it.

use std::collections::HashSet;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::key::Key;
use crate::protocol::votes::ServerAnswer;
use crate::report::ServerReport;
use crate::tasks::reporter;

/// The largest number of keys that are logged. It bounds the memory, because each logged key is
/// remembered so that it is not logged again.
const MAX_KEYS: usize = 1024;

/// Remembers the keys about which a warning was logged.
#[derive(Debug)]
pub(crate) struct KeyConflicts {
    key_prefix: Arc<[u8]>,
    /// The hashes of the keys.
    logged: Mutex<HashSet<u64>>,
}

impl KeyConflicts {
    pub(crate) fn new(key_prefix: Arc<[u8]>) -> Self {
        Self { key_prefix, logged: Mutex::default() }
    }

    /// Logs a warning if a server rejected a command on the key because the key holds data of
    /// another type (`WRONGTYPE`).
    pub(crate) fn find_other_types(&self, full_key: &Key, servers: &[ServerReport]) {
        let servers = addresses(servers, ServerReport::is_occupied);
        if !servers.is_empty() && self.is_new(full_key) {
            reporter::warn!(
                servers,
                key_prefix = %self.key_prefix.escape_ascii(),
                "another program keeps data of another type under a key, so that key can't be locked; set \
                 `key_prefix` in a new service, and rename that program's keys in a running one"
            );
        }
    }

    /// Logs a warning if, on any server, the key has a value that is not a token and never expires.
    pub(crate) fn find_values(&self, full_key: &Key, servers: &[ServerReport]) {
        let servers = addresses(servers, |server| is_foreign_for_ever(&server.answer));
        if !servers.is_empty() && self.is_new(full_key) {
            reporter::warn!(
                servers,
                key_prefix = %self.key_prefix.escape_ascii(),
                "the value under a key is not a token of this library and never expires, so it belongs to another \
                 program; set `key_prefix` in a new service, and rename that program's keys in a running one"
            );
        }
    }

    /// Remembers the key, and returns `true` if a warning about it should be logged. Each key is
    /// logged only once, and no further keys are logged after the first `MAX_KEYS`.
    fn is_new(&self, full_key: &Key) -> bool {
        let mut logged = self.logged.lock();
        if logged.len() >= MAX_KEYS || !logged.insert(full_key.process_hash()) {
            return false;
        }
        if logged.len() == MAX_KEYS {
            reporter::warn!(
                "another program keeps data under {MAX_KEYS} keys; further keys are not logged"
            );
        }
        true
    }
}

/// True if the value under the key is not a token and never expires. Pass only answers of commands
/// that read the value. The answer to a denied `SET NX` also has no label and no remaining time,
/// and would be mistaken for such a value.
pub(crate) fn is_foreign_for_ever(answer: &ServerAnswer) -> bool {
    matches!(answer, ServerAnswer::Held { label: None, remaining: None })
}

fn addresses(servers: &[ServerReport], is_meant: impl Fn(&ServerReport) -> bool) -> String {
    let meant = servers.iter().filter(|report| is_meant(report));
    meant.map(|report| report.server.as_str()).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_is_new_once_and_no_more_keys_are_remembered_than_the_bound() {
        let keys = KeyConflicts::new(Arc::from(*b""));
        let is_new = |number: usize| keys.is_new(&Key::new(number.to_string()).unwrap());
        assert!((0..MAX_KEYS).all(is_new));
        assert!(!(0..2 * MAX_KEYS).any(is_new));
        assert_eq!(keys.logged.lock().len(), MAX_KEYS);
    }
}
