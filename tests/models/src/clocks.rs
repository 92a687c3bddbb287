//! A model of a process that learns the time of a single server from a request and a reply that may
//! both be late.
//!
//! The process proposes that time as its fencing token. After a loss of data, the counter begins at
//! the time that the process learns at the end of the quarantine. Tokens grow if they are less than
//! a quarantine ahead of the server's clock. So the process takes the time in a reply for that of
//! the moment in which it reads the reply: its estimate is then never ahead, and never behind the
//! time in the reply.

use std::fmt;

use super::mutant::Mutant;
use super::search::Protocol;

/// The length of a quarantine, and of the run, in ticks.
const QUARANTINE: i8 = 2;
const END: i8 = 10;

/// The ticks by which a proposal may be ahead of the estimate.
const LEAD: i8 = QUARANTINE / 2;

/// The protocol, and the limits of the search.
#[derive(Clone, Debug)]
pub struct Clocks {
    /// The deliberate mistake, if any.
    pub mutant: Option<Mutant>,
}

/// Everything that affects the next steps. All times are those of the server's clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    now: i8,
    /// When the request in flight was sent.
    sent: Option<i8>,
    /// The time in the reply in flight.
    reply: Option<i8>,
    /// The time in the last reply that was read, and the error of the estimate from it.
    estimate: Option<(i8, i8)>,
    /// When the quarantine began. `None`: the server votes.
    quarantine: Option<i8>,
    counter: i8,
    /// The last two tokens.
    tokens: [Option<i8>; 2],
    has_lost: bool,
}

/// A step of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A tick of time.
    Tick,
    /// The process asks for the time.
    Ask,
    /// The server answers.
    Answer,
    /// The process reads the reply.
    Read,
    /// The process acquires the lock.
    Lock,
    /// The server loses its counter.
    Lose,
    /// The process opens the server.
    EndQuarantine,
}

impl Protocol for Clocks {
    type State = State;
    type Step = Step;

    fn begin(&self) -> State {
        State::default()
    }

    fn steps(&self, state: &State, steps: &mut Vec<Step>) {
        if state.now < END {
            steps.push(Step::Tick);
        }
        steps.push(match (state.sent, state.reply) {
            (None, _) => Step::Ask,
            (Some(_), None) => Step::Answer,
            (Some(_), Some(_)) => Step::Read,
        });
        let Some((read, error)) = state.estimate else { return };
        match state.quarantine {
            Some(begun) if read >= begun + QUARANTINE => steps.push(Step::EndQuarantine),
            Some(_) => {}
            None if state.now + error + LEAD > state.counter => steps.push(Step::Lock),
            None => {}
        }
        if state.quarantine.is_none() && !state.has_lost {
            steps.push(Step::Lose);
        }
    }

    fn take(&self, state: &State, step: &Step) -> State {
        let mut state = state.clone();
        let estimate = state.now + state.estimate.map_or(0, |(_, error)| error);
        match step {
            Step::Tick => state.now += 1,
            Step::Ask => state.sent = Some(state.now),
            Step::Answer => state.reply = Some(state.now),
            Step::Read => {
                let sent = state.sent.take();
                let moment = sent.filter(|_| self.mutant == Some(Mutant::TimeOfTheRequest));
                let moment = moment.unwrap_or(state.now);
                state.estimate = state.reply.take().map(|time| (time, time - moment));
            }
            Step::Lock => {
                state.counter = estimate + LEAD;
                state.tokens = [state.tokens[1], Some(state.counter)];
            }
            Step::Lose => {
                state.quarantine = Some(state.now);
                state.has_lost = true;
            }
            Step::EndQuarantine => {
                state.quarantine = None;
                state.counter = estimate;
            }
        }
        state
    }

    fn fault(&self, state: &State) -> Option<&'static str> {
        let [earlier, later] = state.tokens;
        (earlier.is_some() && later <= earlier).then_some("a later lock has no larger token")
    }

    fn is_witness(&self, state: &State) -> bool {
        state.has_lost && state.quarantine.is_none() && state.tokens[0].is_some()
    }

    fn describe(&self, before: &State, step: &Step) -> String {
        match step {
            Step::Tick => "a tick passes".into(),
            Step::Ask => "the process asks for the time".into(),
            Step::Answer => format!("the server answers {}", before.now),
            Step::Read => "the process reads the reply".into(),
            Step::Lock => format!("the process gets the token {}", self.take(before, step).counter),
            Step::Lose => "the server loses its counter".into(),
            Step::EndQuarantine => {
                format!("the server opens at {}", self.take(before, step).counter)
            }
        }
    }
}

impl fmt::Display for Clocks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "of 1, late replies, quarantine {QUARANTINE}")
    }
}
