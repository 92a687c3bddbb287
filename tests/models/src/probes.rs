//! A model of a primary that is cut off from its replica, behind a fixed address that moves to the
//! promoted replica. Open connections stay with the previous primary, which keeps granting locks.
//!
//! A tick is a second. There are five rules:
//!
//! 1. Each process probes the address on a new connection, and leaves its server if the probe
//!    reaches another primary (M130).
//! 2. A server that shows no replica is probed too, with a longer pause. It may hide one (M131).
//! 3. The shorter pause applies as soon as a read of the server's state shows a first replica. The
//!    next probe would show it too late (M132).
//! 4. The quarantine of a promoted replica is [`EXTRA`] ticks longer than `max_ttl` (M133).
//! 5. A holder sets its key on the new primary only after the *leaving time*, or if its lease
//!    outlasts that time. Otherwise its key expires on the previous primary, and a process that is
//!    still there acquires it (M134). The leaving time is the holder's own pause plus [`ANSWER`].
//!    The three ticks of Sentinels are too few for a longer pause, whatever `max_ttl` is (M135).
//!
//! The lock then has one holder if `max_ttl >= ttl + pause - 2`, and can have two with any smaller
//! `max_ttl`.
//!
//! The model assumes that all new connections reach the new primary from its first contact on, and
//! that a probe is answered within [`ANSWER`]. All processes count the same clients, and so compute
//! the same pause. A replica is attached for a tick before it is promoted.

use std::fmt;

use super::mutant::Mutant;
use super::names::{EXTRA, Server};
use super::search::Protocol;

/// The ticks within which a probe is answered.
pub const ANSWER: u8 = 1;

/// The longest pause between two probes, which also applies to a server without a replica.
pub const LONGEST_PAUSE: u8 = 20;

/// The ticks between two reads of a server's state.
const READ_INTERVAL: u8 = 3;

/// The protocol, and the limits of the search. Times are in ticks.
#[derive(Clone, Debug)]
pub struct Probes {
    /// The longest time to live that any lock may have.
    pub max_ttl: u8,
    /// The time to live of the lock.
    pub ttl: u8,
    /// The pause between two probes of a server that has shown a replica. `None` if the server
    /// hides its replica.
    pub pause: Option<u8>,
    /// The deliberate mistake, if any.
    pub mutant: Option<Mutant>,
}

/// Everything that affects the next steps.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    /// The ticks since the replica was attached, up to `READ_INTERVAL`.
    replica_age: Option<u8>,
    /// The ticks since the failover, up to the end of the quarantine.
    age: Option<u8>,
    /// The holder of the key and the rest of its life, by [`Server`].
    keys: [Option<(usize, u8)>; 2],
    processes: [Process; 2],
    has_reclaimed: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Process {
    server: Server,
    /// It has learned of the replica while it used the previous primary.
    knows_replica: bool,
    /// The rest of its lease.
    lease: u8,
}

/// A step of the model. A number is that of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A tick of time.
    Tick,
    /// The primary gets its first replica.
    Attach,
    /// The replica is promoted, the address moves, and a third process begins the quarantine.
    FailOver,
    /// A probe or a read of the state shows the replica to the process.
    SeeReplica(usize),
    /// A probe of the process reaches the new primary, or its connection breaks.
    Leave(usize),
    /// The process acquires the lock.
    Lock(usize),
    /// The process renews its lock.
    Renew(usize),
    /// The process sets its key on the new primary, which is in quarantine.
    Reclaim(usize),
}

impl Probes {
    /// The protocol with the smallest `max_ttl` that does no harm.
    #[must_use]
    pub fn with_smallest_max_ttl(ttl: u8, pause: Option<u8>) -> Self {
        let max_ttl = ttl + pause.unwrap_or(LONGEST_PAUSE) + ANSWER - EXTRA;
        Self { max_ttl, ttl, pause, mutant: None }
    }

    fn is(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    fn quarantine(&self) -> u8 {
        if self.is(Mutant::ProbedLikeRestarted) { self.max_ttl } else { self.max_ttl + EXTRA }
    }

    fn pause_of(&self, process: &Process) -> u8 {
        match self.pause {
            Some(pause) if process.knows_replica => pause,
            _ => LONGEST_PAUSE,
        }
    }

    /// Whether the process has to take a step before more time passes. At worst, its last probe
    /// has reached the previous primary in the tick of the failover.
    fn is_due(&self, state: &State, process: &Process) -> bool {
        if process.server == Server::New {
            return false;
        }
        let reads_replica = self.pause.is_some() && !self.is(Mutant::ReplicaOnlyProbed);
        if reads_replica && !process.knows_replica && state.replica_age == Some(READ_INTERVAL) {
            return true;
        }
        let is_unprobed = self.is(Mutant::AddressUnprobed)
            || self.is(Mutant::ProbedOnlyWithReplica) && !process.knows_replica;
        !is_unprobed && state.age >= Some(self.pause_of(process) + ANSWER)
    }

    /// The comparisons are strict, because the library adds a margin for drift to the leaving time.
    fn may_reclaim(&self, age: u8, process: &Process) -> bool {
        let leaving_time = match self.mutant {
            Some(Mutant::NoLeavingTime) => return true,
            Some(Mutant::LeavingTimeOfSentinels) => EXTRA,
            _ => self.pause_of(process) + ANSWER,
        };
        age > leaving_time || process.lease > leaving_time
    }
}

impl Protocol for Probes {
    type State = State;
    type Step = Step;

    fn begin(&self) -> State {
        State::default()
    }

    fn steps(&self, state: &State, steps: &mut Vec<Step>) {
        if !state.processes.iter().any(|process| self.is_due(state, process)) {
            steps.push(Step::Tick);
        }
        match state.replica_age {
            None => steps.push(Step::Attach),
            Some(1..) if state.age.is_none() => steps.push(Step::FailOver),
            Some(_) => {}
        }
        let age = state.age.unwrap_or_default();
        let shows_replica = self.pause.is_some() && state.replica_age.is_some();
        for (number, process) in state.processes.iter().enumerate() {
            let is_on_previous = process.server == Server::Previous;
            if is_on_previous && shows_replica && !process.knows_replica {
                steps.push(Step::SeeReplica(number));
            }
            if is_on_previous && state.age.is_some() {
                steps.push(Step::Leave(number));
            }
            let holder = state.keys[process.server as usize].map(|(holder, _)| holder);
            let votes = is_on_previous || age >= self.quarantine();
            if votes && process.lease == 0 && holder.is_none() {
                steps.push(Step::Lock(number));
            }
            if votes && process.lease > 0 && holder == Some(number) {
                steps.push(Step::Renew(number));
            }
            if !votes
                && process.lease > 0
                && holder.is_none_or(|holder| holder == number)
                && self.may_reclaim(age, process)
            {
                steps.push(Step::Reclaim(number));
            }
        }
    }

    fn take(&self, state: &State, step: &Step) -> State {
        let mut state = state.clone();
        match *step {
            Step::Tick => {
                state.replica_age = state.replica_age.map(|age| READ_INTERVAL.min(age + 1));
                state.age = state.age.map(|age| self.quarantine().min(age + 1));
                for key in &mut state.keys {
                    *key = key.map(|(holder, left)| (holder, left - 1)).filter(|key| key.1 > 0);
                }
                for process in &mut state.processes {
                    process.lease = process.lease.saturating_sub(1);
                }
            }
            Step::Attach => state.replica_age = Some(0),
            Step::FailOver => state.age = Some(0),
            Step::SeeReplica(number) => state.processes[number].knows_replica = true,
            Step::Leave(number) => state.processes[number].server = Server::New,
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
        let (number, action) = match *step {
            Step::Tick => return "a tick passes".into(),
            Step::Attach => return "the primary gets a replica".into(),
            Step::FailOver => return "the replica is promoted, and the address moves".into(),
            Step::SeeReplica(number) => (number, "learns of the replica of"),
            Step::Leave(number) => (number, "leaves"),
            Step::Lock(number) => (number, "HOLDS the lock on"),
            Step::Renew(number) => (number, "renews its lock on"),
            Step::Reclaim(number) => (number, "sets its key again on"),
        };
        let server = match before.processes[number].server {
            Server::Previous => "the previous primary",
            Server::New => "the new primary",
        };
        format!("{} {action} {server}", ["A", "B"][number])
    }
}

impl fmt::Display for Probes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { max_ttl, ttl, pause, .. } = self;
        write!(f, "behind a fixed address, max_ttl {max_ttl}, ttl {ttl}, ")?;
        match pause {
            Some(pause) => write!(f, "pause {pause}"),
            None => f.write_str("hidden replica"),
        }
    }
}
