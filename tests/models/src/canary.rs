//! A model of a single server that lost its data, and proves that the loss is older than any lock.
//!
//! A process loads a script, the *canary*, before its first vote. The canary is in the memory of
//! the server, and a loss of data does not remove it. If it is missing, the server has granted no
//! lock since its start, and all forgotten locks ended before that. The server then votes at once,
//! because it has run for longer than any lock lasts. The command statistics show whether the
//! scripts were deleted.
//!
//! A process takes these steps, and may begin again before each of them. It reads the state of the
//! server, which then has a record with a number. It probes the canary, and loads it. It dates the
//! loss, which has no effect on a record with another number, after a deletion of the scripts, or
//! if the canary was there. It opens a server whose loss is dated. It votes.
//!
//! All locks last longer than the run, so a quarantine has no end here.

use std::fmt;

use super::mutant::Mutant;
use super::search::Protocol;

/// The protocol, and the limits of the search.
#[derive(Clone, Debug)]
pub struct Canary {
    /// The deliberate mistake, if any.
    pub mutant: Option<Mutant>,
}

/// The most losses of data.
const LOSSES: u8 = 2;

/// Everything that affects the next steps.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    record: Option<Record>,
    /// The process whose token is under the key.
    holder: Option<usize>,
    has_canary: bool,
    /// The command statistics count a deletion of scripts.
    has_deleted_scripts: bool,
    losses: u8,
    /// The number of the last record.
    last: u8,
    processes: [Process; 2],
}

/// The record of the server. It votes if the record is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Record {
    number: u8,
    /// The loss is older than any lock.
    is_dated: bool,
    is_voting: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Process {
    /// The steps that it has taken.
    taken: usize,
    /// The number of the record that it has read.
    number: u8,
    /// The canary was missing.
    lacks_canary: bool,
    /// The statistics counted a deletion of scripts when the process read the state.
    has_seen_deletion: bool,
    holds: bool,
}

/// A step of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The server loses its data, but not its memory.
    Lose,
    /// The scripts of the server are deleted.
    DeleteScripts,
    /// A process begins again.
    Restart {
        /// The process.
        process: usize,
    },
    /// A process takes its next step.
    Take {
        /// The process.
        process: usize,
        /// The step.
        step: Handshake,
    },
}

/// A step of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Handshake {
    /// Reads the state of the server, and writes a record if there is none.
    State,
    /// Looks for the canary.
    Probe,
    /// Dates the loss.
    Date,
    /// Loads the canary.
    Load,
    /// Opens the server.
    EndQuarantine,
    /// Sets the key.
    Vote,
}

impl Protocol for Canary {
    type State = State;
    type Step = Step;

    fn begin(&self) -> State {
        State::default()
    }

    fn steps(&self, state: &State, steps: &mut Vec<Step>) {
        if state.losses < LOSSES {
            steps.push(Step::Lose);
        }
        if state.has_canary {
            steps.push(Step::DeleteScripts);
        }
        for (process, mine) in state.processes.iter().enumerate() {
            if mine.taken > 0 && !mine.holds {
                steps.push(Step::Restart { process });
            }
            if let Some(step) = self.order().get(mine.taken).copied()
                && Self::may_take(state, mine, step)
            {
                steps.push(Step::Take { process, step });
            }
        }
    }

    fn take(&self, state: &State, step: &Step) -> State {
        let mut state = state.clone();
        match *step {
            Step::Lose => {
                state.record = None;
                state.holder = None;
                state.losses += 1;
            }
            Step::DeleteScripts => {
                state.has_canary = false;
                state.has_deleted_scripts = true;
            }
            Step::Restart { process } => state.processes[process] = Process::default(),
            Step::Take { process, step } => {
                self.shake_hands(&mut state, process, step);
                state.processes[process].taken += 1;
            }
        }
        state
    }

    /// The processes are alike. The key of a process that holds the lock matters only as long as it
    /// is there.
    fn sort(&self, mut state: State) -> State {
        if state.processes[1] < state.processes[0] {
            state.processes.swap(0, 1);
            state.holder = state.holder.map(|holder| 1 - holder);
        }
        state
    }

    fn fault(&self, state: &State) -> Option<&'static str> {
        state.processes.iter().all(|process| process.holds).then_some("two clients hold the lock")
    }

    /// A process holds a lock that the server forgot, without the scripts, and the other one waits
    /// at the end.
    fn is_witness(&self, state: &State) -> bool {
        let is_waiting =
            |process: &Process| !process.holds && process.taken == self.order().len() - 2;
        state.processes.iter().any(|process| process.holds)
            && state.processes.iter().any(is_waiting)
            && state.holder.is_none()
            && state.has_deleted_scripts
            && state.losses == LOSSES
    }

    fn describe(&self, before: &State, step: &Step) -> String {
        let name = |process: usize| ["A", "B"][process];
        let after = self.take(before, step);
        match *step {
            Step::Lose => "the server loses its data".to_owned(),
            Step::DeleteScripts => "the scripts of the server are deleted".to_owned(),
            Step::Restart { process } => format!("{} begins again", name(process)),
            Step::Take { process, step } => {
                let lacks_canary = !before.has_canary;
                let is_dated = after.record.is_some_and(|record| record.is_dated);
                let what = match step {
                    Handshake::State if before.record.is_none() => {
                        "reads the state, and the server has a new record"
                    }
                    Handshake::State => "reads the state",
                    Handshake::Probe if lacks_canary => "finds no canary script",
                    Handshake::Probe => "finds the canary script",
                    Handshake::Date if is_dated => "dates the loss before all locks",
                    Handshake::Date => "can't date the loss",
                    Handshake::Load => "loads the canary script",
                    Handshake::EndQuarantine if before.record == after.record => {
                        "reads that the server votes"
                    }
                    Handshake::EndQuarantine => "opens the server",
                    Handshake::Vote => "sets the key and HOLDS the lock",
                };
                format!("{} {what}", name(process))
            }
        }
    }
}

impl fmt::Display for Canary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "of 1, losses {LOSSES}")
    }
}

impl Canary {
    /// The steps of a process.
    const fn order(&self) -> [Handshake; 6] {
        use Handshake::{Date, EndQuarantine, Load, Probe, State, Vote};
        match self.mutant {
            Some(Mutant::ProbeFirst) => [Probe, State, Load, Date, EndQuarantine, Vote],
            Some(Mutant::CanaryLoadedLate) => [State, Probe, Date, EndQuarantine, Vote, Load],
            _ => [State, Probe, Load, Date, EndQuarantine, Vote],
        }
    }

    /// Whether the server does what a process asks for. Otherwise the process begins again.
    fn may_take(state: &State, mine: &Process, step: Handshake) -> bool {
        let record = state.record.filter(|record| record.number == mine.number);
        match step {
            Handshake::EndQuarantine => {
                record.is_some_and(|record| record.is_dated || record.is_voting)
            }
            Handshake::Vote => {
                record.is_some_and(|record| record.is_voting) && state.holder.is_none()
            }
            Handshake::State | Handshake::Probe | Handshake::Date | Handshake::Load => true,
        }
    }

    fn shake_hands(&self, state: &mut State, process: usize, step: Handshake) {
        let mine = &mut state.processes[process];
        let record = state.record.as_mut().filter(|record| record.number == mine.number);
        match step {
            Handshake::State => {
                let record = state.record.get_or_insert_with(|| {
                    state.last += 1;
                    Record { number: state.last, is_dated: false, is_voting: false }
                });
                mine.number = record.number;
                mine.has_seen_deletion = state.has_deleted_scripts;
            }
            Handshake::Probe => mine.lacks_canary = !state.has_canary,
            Handshake::Date => {
                let has_deleted_scripts = match self.mutant {
                    Some(Mutant::StatisticsFirst) => mine.has_seen_deletion,
                    _ => state.has_deleted_scripts,
                };
                if let Some(record) = record {
                    record.is_dated |= mine.lacks_canary && !has_deleted_scripts;
                }
            }
            Handshake::Load => state.has_canary = true,
            Handshake::EndQuarantine => {
                if let Some(record) = record {
                    record.is_voting = true;
                }
            }
            Handshake::Vote => {
                mine.holds = true;
                state.holder = Some(process);
            }
        }
    }
}
