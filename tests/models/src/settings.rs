//! A model of two services with different lists of servers: one server, and three servers with the
//! same one among them.
//!
//! A new server belongs to the service that reaches it first, and refuses the other one. Two lists
//! may have no server in common that both need for a majority, so a service opens new servers only
//! if it has seen all of its list: no other service uses one of them, and none is still in
//! quarantine. It may then have lost the data of another service.
//!
//! A quarantine ends after all locks that were last renewed before it. A service reads the states
//! of all its servers at once, and reaches each of them. The shipped code can open new servers
//! while another one is down.
//!
//! The model assumes that a service which uses a server is the first to reach it after a loss of
//! data. One without traffic may be late. A shorter list of servers can then take one from it.

use std::fmt;

use super::clients::{SERVERS, Set, contains};
use super::mutant::Mutant;
use super::search::Protocol;

const SERVICES: usize = 2;

/// The servers of each service.
const LISTS: [Set; SERVICES] = [0b001, 0b111];

/// The most losses of data.
const LOSSES: u8 = 2;

/// The protocol, and the limits of the search.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The deliberate mistake, if any.
    pub mutant: Option<Mutant>,
}

/// Everything that affects the next steps.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct State {
    servers: [Server; SERVERS],
    holds: [bool; SERVICES],
    losses: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Server {
    phase: Phase,
    /// The service whose settings it has, or had before it lost its data.
    owner: Option<usize>,
    /// The service whose token is under the key.
    holder: Option<usize>,
    /// Whether each service has renewed its lock since the quarantine began.
    is_renewed: [bool; SERVICES],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Phase {
    #[default]
    Empty,
    Quarantine,
    /// The quarantine is over.
    Due,
    Voting,
}

/// A step of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A server loses its data.
    Lose {
        /// The server.
        server: usize,
    },
    /// A service gives an empty server its settings.
    Claim {
        /// The service.
        service: usize,
        /// The server.
        server: usize,
    },
    /// A quarantine is over.
    End {
        /// The server.
        server: usize,
    },
    /// A service opens a server.
    EndQuarantine {
        /// The service.
        service: usize,
        /// The server.
        server: usize,
    },
    /// A service gets the lock, or renews it.
    Lock {
        /// The service.
        service: usize,
    },
    /// A service releases its lock, or loses it.
    Release {
        /// The service.
        service: usize,
    },
}

impl Protocol for Settings {
    type State = State;
    type Step = Step;

    fn begin(&self) -> State {
        State::default()
    }

    fn steps(&self, state: &State, steps: &mut Vec<Step>) {
        for (server, here) in state.servers.iter().enumerate() {
            if state.losses < LOSSES && here.phase != Phase::Empty {
                steps.push(Step::Lose { server });
            }
            let has_ended = |service: usize| !state.holds[service] || here.is_renewed[service];
            if here.phase == Phase::Quarantine && (0..SERVICES).all(has_ended) {
                steps.push(Step::End { server });
            }
            for service in (0..SERVICES).filter(|service| contains(LISTS[*service], server)) {
                if may_claim(state, service, server) {
                    steps.push(Step::Claim { service, server });
                }
                if here.phase == Phase::Due
                    && here.owner == Some(service)
                    && self.may_end_quarantine(state, service)
                {
                    steps.push(Step::EndQuarantine { service, server });
                }
            }
        }
        for service in 0..SERVICES {
            if has_majority(service, |server| votes(state, service, server)) {
                steps.push(Step::Lock { service });
            }
            if state.holds[service] {
                steps.push(Step::Release { service });
            }
        }
    }

    fn take(&self, state: &State, step: &Step) -> State {
        let mut state = state.clone();
        match *step {
            Step::Lose { server } => {
                let here = &mut state.servers[server];
                here.phase = Phase::Empty;
                here.holder = None;
                state.losses += 1;
            }
            Step::Claim { service, server } => {
                let here = &mut state.servers[server];
                here.phase = Phase::Quarantine;
                here.owner = Some(service);
                here.is_renewed = [false; SERVICES];
            }
            Step::End { server } => state.servers[server].phase = Phase::Due,
            Step::EndQuarantine { server, .. } => state.servers[server].phase = Phase::Voting,
            Step::Lock { service } => {
                let votes = [0, 1, 2].map(|server: usize| votes(&state, service, server));
                for (here, votes) in state.servers.iter_mut().zip(votes) {
                    here.holder = if votes { Some(service) } else { here.holder };
                    here.is_renewed[service] = true;
                }
                state.holds[service] = true;
            }
            Step::Release { service } => {
                state.holds[service] = false;
                for here in &mut state.servers {
                    here.holder = here.holder.filter(|holder| *holder != service);
                }
            }
        }
        state
    }

    fn tidy(&self, mut state: State) -> State {
        for here in &mut state.servers {
            if here.phase != Phase::Quarantine {
                here.is_renewed = [false; SERVICES];
            }
        }
        state
    }

    /// Servers differ by the lists that have them.
    fn sort(&self, mut state: State) -> State {
        state.servers[1..].sort_unstable();
        state
    }

    fn fault(&self, state: &State) -> Option<&'static str> {
        state.holds.iter().all(|holds| *holds).then_some("two services hold the lock")
    }

    fn is_witness(&self, state: &State) -> bool {
        let owners = [0, 1].map(|owner| state.servers.iter().any(|here| here.owner == Some(owner)));
        owners == [true; SERVICES] && state.holds.contains(&true) && state.losses == LOSSES
    }

    fn describe(&self, before: &State, step: &Step) -> String {
        let name = |service: usize| ["A", "B"][service];
        match *step {
            Step::Lose { server } => format!("server {} loses its data", server + 1),
            Step::Claim { service, server } => {
                format!("{} gives its settings to server {}", name(service), server + 1)
            }
            Step::End { server } => format!("the quarantine of server {} is over", server + 1),
            Step::EndQuarantine { service, server } => {
                format!("{} opens server {}", name(service), server + 1)
            }
            Step::Lock { service } if before.holds[service] => {
                format!("{} renews the lock", name(service))
            }
            Step::Lock { service } => format!("{} HOLDS the lock", name(service)),
            Step::Release { service } => format!("{} has the lock no more", name(service)),
        }
    }
}

impl fmt::Display for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "of 1 and 3, losses {LOSSES}")
    }
}

impl Settings {
    /// Whether a service may open its servers: one votes for it already, or all of its list are
    /// new.
    fn may_end_quarantine(&self, state: &State, service: usize) -> bool {
        let mut servers = (0..SERVERS)
            .filter(|server| contains(LISTS[service], *server))
            .map(|server| &state.servers[server]);
        let owns = |here: &Server| here.owner == Some(service);
        let is_ready = |here: &Server| match here.phase {
            Phase::Empty | Phase::Quarantine => self.mutant == Some(Mutant::VotesBesideQuarantine),
            Phase::Due | Phase::Voting => {
                owns(here) || self.mutant == Some(Mutant::VotesBesideOthers)
            }
        };
        servers.clone().any(|here| owns(here) && here.phase == Phase::Voting)
            || servers.all(is_ready)
    }
}

fn has_majority(service: usize, is: impl Fn(usize) -> bool) -> bool {
    let list = LISTS[service];
    let count = (0..SERVERS).filter(|server| contains(list, *server) && is(*server)).count();
    2 * count > list.count_ones() as usize
}

fn may_claim(state: &State, service: usize, server: usize) -> bool {
    let here = &state.servers[server];
    let is_used_by = |service: usize| {
        let is_voting = |here: &Server| here.owner == Some(service) && here.phase == Phase::Voting;
        state.holds[service] || state.servers.iter().any(is_voting)
    };
    let is_free = here.owner.is_none_or(|owner| owner == service || !is_used_by(owner));
    here.phase == Phase::Empty && is_free
}

/// Whether a server sets the key for a service. One in quarantine only does for the holder.
fn votes(state: &State, service: usize, server: usize) -> bool {
    let here = &state.servers[server];
    contains(LISTS[service], server)
        && here.owner == Some(service)
        && here.holder.is_none_or(|holder| holder == service)
        && match here.phase {
            Phase::Voting => true,
            Phase::Quarantine | Phase::Due => state.holds[service],
            Phase::Empty => false,
        }
}
