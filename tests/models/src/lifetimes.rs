//! A model of two jobs with long locks, beside a service whose `max_ttl` is shorter.
//!
//! A server remembers the longest lifetime of its locks, but loses that with its data. The service
//! may then end the quarantine before the lock of a job has ended. So the server remembers when the
//! quarantine began, and a job waits until that is as long ago as its own lock lasts. The service
//! locks other keys.

use std::fmt;

use super::mutant::Mutant;
use super::search::Protocol;

/// The `max_ttl` of the service, and the time to live of a job's lock, in ticks.
const SHORT: u8 = 1;
const LONG: u8 = 3;

/// The most losses of data.
const LOSSES: u8 = 2;

/// The protocol, and the limits of the search.
#[derive(Clone, Debug)]
pub struct Lifetimes {
    /// The deliberate mistake, if any.
    pub mutant: Option<Mutant>,
}

/// Everything that affects the next steps.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    /// The ticks since the last quarantine began, up to [`LONG`]. `None`: the server has no record.
    age: Option<u8>,
    is_voting: bool,
    /// The rest of the life of the key.
    key: u8,
    /// The rest of the lease of each job.
    leases: [u8; 2],
    losses: u8,
}

/// A step of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A tick of time.
    Tick,
    /// The server loses its data.
    Lose,
    /// A process begins the quarantine.
    Connect,
    /// The service ends the quarantine.
    EndQuarantine,
    /// A job acquires the lock.
    Lock {
        /// The job.
        job: usize,
    },
}

impl Protocol for Lifetimes {
    type State = State;
    type Step = Step;

    fn begin(&self) -> State {
        State { age: Some(LONG), is_voting: true, key: 0, leases: [0; 2], losses: 0 }
    }

    fn steps(&self, state: &State, steps: &mut Vec<Step>) {
        steps.push(Step::Tick);
        if state.losses < LOSSES {
            steps.push(Step::Lose);
        }
        let Some(age) = state.age else { return steps.push(Step::Connect) };
        if !state.is_voting && age >= SHORT {
            steps.push(Step::EndQuarantine);
        }
        let has_waited = age >= LONG || self.mutant == Some(Mutant::LongerThanQuarantine);
        if state.is_voting && state.key == 0 && has_waited {
            steps.extend([0, 1].map(|job| Step::Lock { job }));
        }
    }

    fn take(&self, state: &State, step: &Step) -> State {
        let mut state = state.clone();
        match *step {
            Step::Tick => {
                state.age = state.age.map(|age| LONG.min(age + 1));
                state.key = state.key.saturating_sub(1);
                state.leases = state.leases.map(|lease| lease.saturating_sub(1));
            }
            Step::Lose => {
                state.age = None;
                state.is_voting = false;
                state.key = 0;
                state.losses += 1;
            }
            Step::Connect => state.age = Some(0),
            Step::EndQuarantine => state.is_voting = true,
            Step::Lock { job } => {
                state.key = LONG;
                state.leases[job] = LONG;
            }
        }
        state
    }

    fn fault(&self, state: &State) -> Option<&'static str> {
        state.leases.iter().all(|lease| *lease > 0).then_some("two jobs hold the lock")
    }

    /// The server votes while a job holds a lock that it has forgotten.
    fn is_witness(&self, state: &State) -> bool {
        state.is_voting && state.key == 0 && state.leases != [0; 2]
    }

    fn describe(&self, _before: &State, step: &Step) -> String {
        match *step {
            Step::Tick => "a tick passes".into(),
            Step::Lose => "the server loses its data".into(),
            Step::Connect => "a process begins the quarantine".into(),
            Step::EndQuarantine => "the service opens the server".into(),
            Step::Lock { job } => format!("job {} HOLDS the lock", ["A", "B"][job]),
        }
    }
}

impl fmt::Display for Lifetimes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "of 1, max_ttl {SHORT} and {LONG}, losses {LOSSES}")
    }
}
