//! A model of a primary that is cut off from its replica, behind a host name that moves to the
//! promoted replica.
//!
//! The previous primary keeps granting locks, and any process may reach both servers. A tick is a
//! second. The *lag* is the time from the first contact with the new primary until the last lookup
//! that returns the previous address, or that gets no answer. The previous primary may restart
//! without its past, or become a replica. There are four rules:
//!
//! 1. The reply of a server counts only for [`TRUST`] ticks after a lookup has returned its
//!    address. That also applies to a server without replicas, because the previous primary stops
//!    listing its replica (M66), and forgets it in a restart (M69).
//! 2. The quarantine of the new primary is [`EXTRA`] ticks longer than `max_ttl`. Otherwise a lock
//!    whose TTL is `max_ttl` has two holders even without a lag (M68).
//! 3. The new primary sets the key of a held lock again only if that key outlasts the quarantine.
//!    Otherwise the holder continues there, while its key expires on the previous primary, and
//!    another process acquires it (M67). That also applies to a new primary that has restarted, and
//!    has forgotten its promotion (M70).
//! 4. A process that has found the previous primary to be a replica sets its key again at once. A
//!    previous primary that does not answer may only be cut off from that process (M71).
//!
//! The lock then has one holder if `lag <= max_ttl - ttl + 1`, and can have two with any longer
//! lag. Two [`Event`]s shorten that limit.

use std::fmt;

use super::mutant::Mutant;
use super::search::Protocol;

/// For how many ticks after a lookup the replies of its address count.
pub const TRUST: u8 = 2;

/// The ticks by which the quarantine of a promoted replica is longer.
pub const EXTRA: u8 = 3;

/// The protocol, and the limits of the search. Times are in ticks.
#[derive(Clone, Debug)]
pub struct Names {
    /// The longest time to live that any lock may have.
    pub max_ttl: u8,
    /// The time to live of the lock.
    pub ttl: u8,
    /// For how long after the first contact with the new primary a lookup may return the previous
    /// address.
    pub lag: u8,
    /// What else may happen to the servers.
    pub event: Event,
    /// The deliberate mistake, if any.
    pub mutant: Option<Mutant>,
}

/// What may happen to the servers besides the failover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The previous primary restarts as a primary: empty and in quarantine, or `durable` with its
    /// keys.
    PreviousRestarts,
    /// The previous primary becomes a replica, and may then restart empty as a primary. A `ttl`
    /// below 4 counts as 4.
    PreviousDemoted,
    /// The new primary restarts before its first contact, so its quarantine lacks [`EXTRA`]. The
    /// limit is shorter by that.
    NewRestarted,
}

/// Everything that affects the next steps.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    /// The ticks since the first contact with the new primary, up to the end of its quarantine.
    age: Option<u8>,
    /// The previous primary does not list its replica any more.
    has_dropped_replica: bool,
    /// The previous primary is a replica.
    is_demoted: bool,
    /// The rest of the quarantine of the previous primary, if it has restarted.
    restarted: Option<u8>,
    /// The holder of the key and the rest of its life, by [`Server`].
    keys: [Option<(usize, u8)>; 2],
    processes: [Process; 2],
    has_reclaimed: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Process {
    server: Server,
    /// The ticks since its last lookup, up to one more than [`TRUST`].
    since_lookup: u8,
    /// The rest of its lease.
    lease: u8,
    /// It takes the previous primary for a replica.
    has_no_rival: bool,
}

/// A server that the name has led to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Server {
    /// The primary that is cut off.
    #[default]
    Previous,
    /// The promoted replica.
    New,
}

/// A step of the model. A number is that of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A tick of time.
    Tick,
    /// The previous primary stops listing its replica.
    DropReplica,
    /// The previous primary becomes a replica.
    Demote,
    /// The previous primary restarts as a primary.
    Restart {
        /// It keeps its keys, and votes at once.
        is_durable: bool,
    },
    /// A process on the new primary asks the previous one for its role.
    AskRole(usize),
    /// A lookup leads the process to a server.
    LookUp(usize, Server),
    /// The process acquires the lock.
    Lock(usize),
    /// The process renews its lock.
    Renew(usize),
    /// The process sets its key on the new primary, which is in quarantine.
    Reclaim(usize),
}

impl Names {
    /// The protocol with the longest lag that does no harm.
    #[must_use]
    pub fn with_longest_lag(max_ttl: u8, ttl: u8, event: Event) -> Self {
        let lag = match event {
            Event::PreviousRestarts => max_ttl + EXTRA - ttl - TRUST,
            Event::PreviousDemoted => max_ttl + EXTRA - ttl.max(EXTRA + 1) - TRUST,
            Event::NewRestarted => max_ttl - ttl - TRUST,
        };
        Self { max_ttl, ttl, lag, event, mutant: None }
    }

    fn is(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    fn quarantine(&self) -> u8 {
        let is_short = self.event == Event::NewRestarted || self.is(Mutant::PromotedLikeRestarted);
        if is_short { self.max_ttl } else { self.max_ttl + EXTRA }
    }
}

impl Protocol for Names {
    type State = State;
    type Step = Step;

    fn begin(&self) -> State {
        State::default()
    }

    fn steps(&self, state: &State, steps: &mut Vec<Step>) {
        steps.push(Step::Tick);
        if !state.has_dropped_replica {
            steps.push(Step::DropReplica);
        }
        let age = state.age.unwrap_or_default();
        if self.event == Event::PreviousDemoted && !state.is_demoted && state.restarted.is_none() {
            steps.push(Step::Demote);
        }
        if state.restarted.is_none() && (self.event == Event::PreviousRestarts || state.is_demoted)
        {
            steps.push(Step::Restart { is_durable: false });
            if !state.is_demoted {
                steps.push(Step::Restart { is_durable: true });
            }
        }
        let has_forgotten = state.has_dropped_replica && self.is(Mutant::ReplicaForgotten)
            || state.restarted.is_some() && self.is(Mutant::RestartedUnchecked);
        let previous_votes = !state.is_demoted && state.restarted.is_none_or(|left| left == 0);
        for (number, process) in state.processes.iter().enumerate() {
            steps.push(Step::LookUp(number, Server::New));
            if age <= self.lag {
                steps.push(Step::LookUp(number, Server::Previous));
            }
            let holder = state.keys[process.server as usize].map(|(holder, _)| holder);
            let votes = match process.server {
                Server::Previous => {
                    previous_votes && (process.since_lookup <= TRUST || has_forgotten)
                }
                Server::New => age >= self.quarantine(),
            };
            if votes && process.lease == 0 && holder.is_none() {
                steps.push(Step::Lock(number));
            }
            if votes && process.lease > 0 && holder == Some(number) {
                steps.push(Step::Renew(number));
            }
            if process.server == Server::New
                && !process.has_no_rival
                && (state.is_demoted || self.is(Mutant::SilenceIsDemotion))
            {
                steps.push(Step::AskRole(number));
            }
            let outlasts = age + self.ttl >= self.quarantine();
            let misses_promotion =
                self.event == Event::NewRestarted && self.is(Mutant::PromotionForgotten);
            if process.server == Server::New
                && process.lease > 0
                && holder.is_none_or(|holder| holder == number)
                && (outlasts
                    || process.has_no_rival
                    || misses_promotion
                    || self.is(Mutant::ReclaimedBesidePrevious))
            {
                steps.push(Step::Reclaim(number));
            }
        }
    }

    fn take(&self, state: &State, step: &Step) -> State {
        let mut state = state.clone();
        match *step {
            Step::Tick => {
                state.age = state.age.map(|age| self.quarantine().min(age + 1));
                state.restarted = state.restarted.map(|left| left.saturating_sub(1));
                for key in &mut state.keys {
                    *key = key.map(|(holder, left)| (holder, left - 1)).filter(|key| key.1 > 0);
                }
                for process in &mut state.processes {
                    process.lease = process.lease.saturating_sub(1);
                    if process.server == Server::Previous {
                        process.since_lookup = process.since_lookup.min(TRUST) + 1;
                    }
                }
            }
            Step::DropReplica => state.has_dropped_replica = true,
            Step::Demote => {
                state.is_demoted = true;
                state.keys[Server::Previous as usize] = None;
            }
            Step::Restart { is_durable: true } => state.restarted = Some(0),
            Step::Restart { is_durable: false } => {
                state.restarted = Some(self.max_ttl);
                state.is_demoted = false;
                state.keys[Server::Previous as usize] = None;
            }
            Step::AskRole(number) => state.processes[number].has_no_rival = true,
            Step::LookUp(number, server) => {
                let process = &mut state.processes[number];
                process.server = server;
                process.since_lookup = 0;
                process.has_no_rival &= server == Server::New;
                if server == Server::New {
                    state.age.get_or_insert(0);
                }
            }
            Step::Lock(number) | Step::Renew(number) | Step::Reclaim(number) => {
                let process = &mut state.processes[number];
                process.lease = self.ttl;
                state.keys[process.server as usize] = Some((number, self.ttl));
                state.has_reclaimed |= matches!(step, Step::Reclaim(_));
            }
        }
        state
    }

    fn fault(&self, state: &State) -> Option<&'static str> {
        let both_hold = state.processes.iter().all(|process| process.lease > 0);
        both_hold.then_some("two processes hold the lock")
    }

    /// A lock of the previous primary has lasted through the quarantine of the new one.
    fn is_witness(&self, state: &State) -> bool {
        let is_held = state.processes.iter().any(|process| process.lease > 0);
        state.has_reclaimed && state.age == Some(self.quarantine()) && is_held
    }

    fn describe(&self, before: &State, step: &Step) -> String {
        let primary = |server| match server {
            Server::Previous => "the previous primary",
            Server::New => "the new primary",
        };
        let (number, action) = match *step {
            Step::Tick => return "a tick passes".into(),
            Step::DropReplica => return "the previous primary stops listing its replica".into(),
            Step::Demote => return "the previous primary becomes a replica".into(),
            Step::Restart { is_durable } => {
                let data = if is_durable { "with" } else { "without" };
                return format!("the previous primary restarts {data} its keys");
            }
            Step::AskRole(number) => {
                return format!("{} takes the previous primary for a replica", ["A", "B"][number]);
            }
            Step::LookUp(number, server) => {
                return format!("a lookup leads {} to {}", ["A", "B"][number], primary(server));
            }
            Step::Lock(number) => (number, "HOLDS the lock"),
            Step::Renew(number) => (number, "renews its lock"),
            Step::Reclaim(number) => (number, "sets its key again"),
        };
        format!("{} {action} on {}", ["A", "B"][number], primary(before.processes[number].server))
    }
}

impl fmt::Display for Names {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { max_ttl, ttl, lag, event, .. } = self;
        let event = match event {
            Event::PreviousRestarts => "",
            Event::PreviousDemoted => ", demoted",
            Event::NewRestarted => ", new primary restarted",
        };
        write!(f, "behind a name{event}, max_ttl {max_ttl}, ttl {ttl}, lag {lag}")
    }
}
