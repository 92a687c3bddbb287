//! The host names of each server, and the run of the server that each name has led to.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;

use super::shared::last_addresses;

/// The largest number of names. Beyond it, the one that was unused for longest is forgotten.
const MAX_NAMES: usize = 1_024;

/// All connections of the process share it. The name that was unused for longest is the first.
static KNOWN: Mutex<VecDeque<Known>> = Mutex::new(VecDeque::new());

/// The host name of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Name {
    /// The server as reports name it.
    server: String,
    /// As the resolver gets it.
    pub(super) host: String,
}

#[derive(Debug)]
struct Known {
    name: Name,
    /// A connection to this server has got addresses from the resolver.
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
    /// Returns the name for a new connection, and remembers it.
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

    /// Keeps the run id of the server that an answer has led to.
    pub(super) fn note_run(&self, run_id: Option<&Arc<str>>) {
        self.with(|known| known.run_id = run_id.cloned());
    }

    /// The addresses of the last answer, if it had any. The first connection to a server has none, even if another server
    /// has the same host: only a known run is accepted at such an address.
    pub(super) fn addresses(&self) -> Option<Vec<SocketAddr>> {
        let has_answer = self.with(|known| known.has_answer)?;
        Some(last_addresses(&self.host)).filter(|addresses| has_answer && !addresses.is_empty())
    }

    /// The last run that an answer has led to.
    pub(crate) fn run_id(&self) -> Option<Arc<str>> {
        self.with(|known| known.run_id.clone()).flatten()
    }

    fn with<T>(&self, visit: impl FnOnce(&mut Known) -> T) -> Option<T> {
        KNOWN.lock().iter_mut().find(|known| known.name == *self).map(visit)
    }
}
