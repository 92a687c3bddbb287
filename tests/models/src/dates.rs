//! A model of three servers that prove when they lost their data.
//!
//! A server that was never used votes at once if it is older than all locks. That proves nothing
//! about the locks of another server that had its address before. So the date of a server counts
//! only if every server of the group has one: then no lock of the group is left.
//!
//! An *supervisor*, which is any connected process, notes the numbers of the quarantines that it
//! wants to end. Then it reads the servers one by one, at any moment. Its commands to open them
//! arrive at any later moment, or never.
//!
//! One server loses its data, or its address leads to another one that was never used. The address
//! does not change in the moment in which a single server of the group has opened. An attempt could
//! have the vote of the previous server then, and no other server would show it. All locks last
//! longer than the run, so a quarantine without dates has no end here. The first contact with a
//! server is one step, and [`canary`](super::canary) has its parts.

use std::fmt;

use super::clients::{QUORUM, SERVERS};
use super::mutant::Mutant;
use super::search::Protocol;

/// The supervisors, and the attempts to lock the key.
const SUPERVISORS: usize = 2;
const ATTEMPTS: usize = 2;

/// The protocol, and the limits of the search.
#[derive(Clone, Debug)]
pub struct Dates {
    /// The deliberate mistake, if any.
    pub mutant: Option<Mutant>,
}

/// Everything that affects the next steps.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct State {
    servers: [Server; SERVERS],
    has_lost: bool,
}

/// The server that an address leads to, and the relation of supervisors and attempts to that
/// address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Server {
    /// Counts the quarantines.
    number: u8,
    /// The server lost its data before any lock began.
    is_dated: bool,
    is_voting: bool,
    /// The attempt whose token is under the key.
    holder: Option<usize>,
    /// The attempts that have its vote.
    granted: [bool; ATTEMPTS],
    supervisors: [Supervisor; SUPERVISORS],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Supervisor {
    /// The number of the quarantine to end.
    noted: Option<u8>,
    /// Whether the server was in quarantine with a date.
    read: Option<bool>,
}

/// A step of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A server loses its data. Its memory shows that it has granted locks.
    Lose {
        /// The server.
        server: usize,
    },
    /// The address of a server leads to another one that was never used.
    Move {
        /// The server.
        server: usize,
    },
    /// A supervisor notes the number of a quarantine.
    Note {
        /// The supervisor.
        supervisor: usize,
        /// The server.
        server: usize,
    },
    /// A supervisor reads whether a server is in quarantine with a date.
    Read {
        /// The supervisor.
        supervisor: usize,
        /// The server.
        server: usize,
    },
    /// The command of a supervisor ends a quarantine.
    EndQuarantine {
        /// The supervisor.
        supervisor: usize,
        /// The server.
        server: usize,
    },
    /// A supervisor begins again.
    Restart {
        /// The supervisor.
        supervisor: usize,
    },
    /// A server sets the key.
    Vote {
        /// The attempt.
        attempt: usize,
        /// The server.
        server: usize,
    },
}

impl Protocol for Dates {
    type State = State;
    type Step = Step;

    fn begin(&self) -> State {
        let unused = Server { is_dated: true, ..Server::default() };
        State { servers: [unused; SERVERS], has_lost: false }
    }

    fn steps(&self, state: &State, steps: &mut Vec<Step>) {
        for supervisor in 0..SUPERVISORS {
            let seen = || state.servers.iter().map(|server| server.supervisors[supervisor]);
            if seen().any(|seen| seen != Supervisor::default()) {
                steps.push(Step::Restart { supervisor });
            }
            let has_read = seen().any(|seen| seen.read.is_some());
            for (server, here) in state.servers.iter().enumerate() {
                let mine = here.supervisors[supervisor];
                let may_note = !has_read || self.mutant == Some(Mutant::DatesFirst);
                if !here.is_voting && mine.noted.is_none() && may_note {
                    steps.push(Step::Note { supervisor, server });
                }
                if mine.read.is_none() {
                    steps.push(Step::Read { supervisor, server });
                }
                let has_date = match self.mutant {
                    Some(Mutant::DatedAlone) => mine.read == Some(true),
                    _ => seen().all(|seen| seen.read == Some(true)),
                };
                if has_date && !here.is_voting && mine.noted == Some(here.number) {
                    steps.push(Step::EndQuarantine { supervisor, server });
                }
            }
        }
        let is_ending_quarantine = state.servers.iter().filter(|here| here.is_voting).count() == 1;
        for (server, here) in state.servers.iter().enumerate() {
            if !state.has_lost {
                steps.push(Step::Lose { server });
            }
            if !state.has_lost && !is_ending_quarantine {
                steps.push(Step::Move { server });
            }
            if here.is_voting && here.holder.is_none() {
                let asking = (0..ATTEMPTS).filter(|attempt| !here.granted[*attempt]);
                steps.extend(asking.map(|attempt| Step::Vote { attempt, server }));
            }
        }
    }

    fn take(&self, state: &State, step: &Step) -> State {
        let mut state = state.clone();
        match *step {
            Step::Lose { server } => lose(&mut state, server, false),
            Step::Move { server } => lose(&mut state, server, true),
            Step::Note { supervisor, server } => {
                let here = &mut state.servers[server];
                here.supervisors[supervisor].noted = Some(here.number);
            }
            Step::Read { supervisor, server } => {
                let here = &mut state.servers[server];
                here.supervisors[supervisor].read = Some(here.is_dated && !here.is_voting);
            }
            Step::EndQuarantine { server, .. } => state.servers[server].is_voting = true,
            Step::Restart { supervisor } => restart(&mut state, supervisor),
            Step::Vote { attempt, server } => {
                let here = &mut state.servers[server];
                here.holder = Some(attempt);
                here.granted[attempt] = true;
            }
        }
        state
    }

    /// A supervisor that has read a server without a date opens nothing.
    fn tidy(&self, mut state: State) -> State {
        for supervisor in 0..SUPERVISORS {
            let mut seen = state.servers.iter().map(|server| server.supervisors[supervisor].read);
            if seen.any(|read| read == Some(false)) && self.mutant != Some(Mutant::DatedAlone) {
                restart(&mut state, supervisor);
            }
        }
        for server in &mut state.servers {
            for supervisor in &mut server.supervisors {
                supervisor.noted =
                    supervisor.noted.filter(|number| *number == server.number && !server.is_voting);
            }
        }
        state
    }

    /// The supervisors are alike too, and so are the attempts.
    fn sort(&self, state: State) -> State {
        let swapped = |mut state: State, supervisors: bool, attempts: bool| {
            for server in &mut state.servers {
                if supervisors {
                    server.supervisors.reverse();
                }
                if attempts {
                    server.granted.reverse();
                    server.holder = server.holder.map(|holder| 1 - holder);
                }
            }
            state.servers.sort_unstable();
            state
        };
        let one = swapped(state.clone(), false, false).min(swapped(state.clone(), true, false));
        one.min(swapped(state.clone(), false, true)).min(swapped(state, true, true))
    }

    fn fault(&self, state: &State) -> Option<&'static str> {
        let mut attempts = 0..ATTEMPTS;
        attempts.all(|attempt| holds(state, attempt)).then_some("two clients hold the lock")
    }

    fn is_witness(&self, state: &State) -> bool {
        state.has_lost
            && (0..ATTEMPTS).any(|attempt| holds(state, attempt))
            && state.servers.iter().any(|server| !server.is_voting)
    }

    fn describe(&self, before: &State, step: &Step) -> String {
        let name = |attempt: usize| ["A", "B"][attempt];
        match *step {
            Step::Lose { server } => format!("server {} loses its data", server + 1),
            Step::Move { server } => {
                format!("the address of server {} leads to an unused server", server + 1)
            }
            Step::Note { supervisor, server } => {
                format!(
                    "supervisor {} wants to end the quarantine of server {}",
                    supervisor + 1,
                    server + 1
                )
            }
            Step::Read { supervisor, server } => {
                let here = &before.servers[server];
                let what = match (here.is_voting, here.is_dated) {
                    (true, _) => "it votes",
                    (false, true) => "it lost its data before all locks",
                    (false, false) => "it has no date",
                };
                format!("supervisor {} reads server {}: {what}", supervisor + 1, server + 1)
            }
            Step::EndQuarantine { supervisor, server } => {
                format!("supervisor {} opens server {}", supervisor + 1, server + 1)
            }
            Step::Restart { supervisor } => format!("supervisor {} begins again", supervisor + 1),
            Step::Vote { attempt, server } => {
                let is_new = !holds(before, attempt) && holds(&self.take(before, step), attempt);
                let held = if is_new {
                    format!(", and {} HOLDS the lock", name(attempt))
                } else {
                    String::new()
                };
                format!("server {} sets the key for {}{held}", server + 1, name(attempt))
            }
        }
    }
}

impl fmt::Display for Dates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "of 3, losses or moves 1")
    }
}

fn restart(state: &mut State, supervisor: usize) {
    for server in &mut state.servers {
        server.supervisors[supervisor] = Supervisor::default();
    }
}

/// An address leads to a server without data, and processes notice it.
fn lose(state: &mut State, server: usize, is_dated: bool) {
    state.has_lost = true;
    let here = &mut state.servers[server];
    here.number += 1;
    here.is_dated = is_dated;
    here.is_voting = false;
    here.holder = None;
}

fn holds(state: &State, attempt: usize) -> bool {
    let votes = state.servers.iter().filter(|server| server.granted[attempt]);
    votes.count() as u32 >= QUORUM
}
