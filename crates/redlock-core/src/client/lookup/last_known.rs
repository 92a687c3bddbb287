//! The last answer of the resolver for each name, and the server that the name has led to.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

use crate::clock::Moment;

/// The largest number of names. Beyond it, the one with the oldest answer is forgotten.
const MOST_NAMES: usize = 1_024;

/// All connections of the process share it. The oldest answer is the first.
static KNOWN: Mutex<VecDeque<Known>> = Mutex::new(VecDeque::new());

/// The host name of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Name {
    /// The server as reports name it.
    pub(super) server: String,
    pub(super) host: String,
}

#[derive(Debug)]
struct Known {
    name: Name,
    /// When the lookup began.
    asked_at: Instant,
    /// The same on a clock that keeps running while the machine is suspended.
    asked_at_moment: Moment,
    /// Empty if the name does not exist.
    addresses: Vec<SocketAddr>,
    run_id: Option<Arc<str>>,
}

impl Name {
    /// Keeps an answer of the resolver, unless a later question was answered before it.
    pub(super) fn note_answer(
        &self,
        (asked_at, asked_at_moment): (Instant, Moment),
        addresses: &[SocketAddr],
    ) {
        let mut all = KNOWN.lock();
        if all.iter().any(|known| known.name == *self && known.asked_at > asked_at) {
            return;
        }
        let earlier = all.iter().position(|known| known.name == *self);
        let earlier = earlier.and_then(|earlier| all.remove(earlier));
        let run_id = earlier.and_then(|known| known.run_id);
        if all.len() >= MOST_NAMES {
            all.pop_front();
        }
        all.push_back(Known {
            name: self.clone(),
            asked_at,
            asked_at_moment,
            addresses: addresses.to_vec(),
            run_id,
        });
    }

    /// Keeps the run id of the server that an answer has led to.
    pub(super) fn note_run(&self, run_id: Option<&Arc<str>>) {
        self.with(|known| known.run_id = run_id.cloned());
    }

    /// The addresses of the last answer, if it had any.
    pub(super) fn addresses(&self) -> Option<Vec<SocketAddr>> {
        self.with(|known| known.addresses.clone()).filter(|addresses| !addresses.is_empty())
    }

    /// When the lookup of the last answer began, and its addresses. They are empty if the name does not exist.
    pub(super) fn last_answer(&self) -> Option<(Moment, Vec<IpAddr>)> {
        self.with(|known| {
            let addresses = known.addresses.iter().map(|address| address.ip().to_canonical());
            (known.asked_at_moment, addresses.collect())
        })
    }

    /// The last run that an answer has led to.
    pub(crate) fn run_id(&self) -> Option<Arc<str>> {
        self.with(|known| known.run_id.clone()).flatten()
    }

    /// Whether a lookup that began after this time has an answer.
    pub(super) fn has_answer_after(&self, time: Instant) -> bool {
        self.with(|known| known.asked_at > time).unwrap_or(false)
    }

    fn with<T>(&self, visit: impl FnOnce(&mut Known) -> T) -> Option<T> {
        KNOWN.lock().iter_mut().find(|known| known.name == *self).map(visit)
    }
}
