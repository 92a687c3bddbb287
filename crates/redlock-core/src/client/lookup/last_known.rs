//! The host names of each server, and the run id of the server process that was last reached
//! through each name.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;

use super::shared::last_addresses;

/// The maximum number of remembered names. When another name is added, the least recently used name
/// is forgotten.
const MAX_NAMES: usize = 1_024;

/// The host names that the connections of this process have used, least recently used first.
static KNOWN: Mutex<VecDeque<Known>> = Mutex::new(VecDeque::new());

/// A host name, together with the configured server that uses it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Name {
    /// The address under which the server appears in reports and logs.
    server: String,
    /// The host name in the form that is passed to the resolver.
    pub(super) host: String,
}

#[derive(Debug)]
struct Known {
    name: Name,
    /// Whether the resolver has ever returned addresses for a connection to this server.
    has_answer: bool,
    run_id: Option<Arc<str>>,
}

/// The host names that connections to a server have used.
pub(super) fn hosts_of(server: &str) -> Vec<String> {
    let all = KNOWN.lock();
    let own = all.iter().filter(|known| known.name.server == server);
    own.map(|known| known.name.host.clone()).collect()
}

impl Name {
    /// Returns the `Name` that a new connection to `server` looks up, and remembers it as the most
    /// recently used name.
    pub(super) fn of(server: &str, host: String) -> Self {
        let name = Self { server: server.to_owned(), host };
        let mut all = KNOWN.lock();
        let earlier = all.iter().position(|known| known.name == name);
        let earlier = earlier.and_then(|earlier| all.remove(earlier));
        if all.len() >= MAX_NAMES {
            all.pop_front();
        }
        let new = || Known { name: name.clone(), has_answer: false, run_id: None };
        all.push_back(earlier.unwrap_or_else(new));
        name
    }

    pub(super) fn note_answer(&self) {
        self.with(|known| known.has_answer = true);
    }

    /// Remembers the run id of the server that was reached at a freshly resolved address.
    pub(super) fn note_run_id(&self, run_id: Option<&Arc<str>>) {
        self.with(|known| known.run_id = run_id.cloned());
    }

    /// Returns the addresses from the resolver's last answer. They are the fallback while the
    /// resolver does not answer.
    ///
    /// Returns `None` if the name has never resolved for this server, even if it has resolved for
    /// another server on the same host. The fallback would be useless then: `Route::reached`
    /// accepts a fallback address only if the server there has the recorded run id, and this server
    /// has no recorded run id yet.
    pub(super) fn addresses(&self) -> Option<Vec<SocketAddr>> {
        let has_answer = self.with(|known| known.has_answer)?;
        Some(last_addresses(&self.host)).filter(|addresses| has_answer && !addresses.is_empty())
    }

    /// The run id of the server that was last reached at a freshly resolved address.
    pub(crate) fn run_id(&self) -> Option<Arc<str>> {
        self.with(|known| known.run_id.clone()).flatten()
    }

    fn with<T>(&self, visit: impl FnOnce(&mut Known) -> T) -> Option<T> {
        KNOWN.lock().iter_mut().find(|known| known.name == *self).map(visit)
    }
}
