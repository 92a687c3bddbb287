//! A model of attempts that overlap: one that begins first may get the lock last, and needs the
//! largest token then.
//!
//! The first command of an attempt sets the key where it is free, and raises the counter
//! everywhere. Once a majority granted the lock, the attempt may propose a second, larger number.
//! Keys disappear after the end of their attempt, because it releases them or they expire. No
//! server loses its data here.

use std::fmt;

use redlock_core::internals::fence::{Counter, is_raised};

use super::clients::{QUORUM, SERVERS};
use super::mutant::Mutant;
use super::search::Protocol;

/// The number of attempts.
const ATTEMPTS: usize = 3;

/// The protocol, and the limits of the search.
#[derive(Clone, Debug)]
pub struct Order {
    /// The largest proposed number.
    pub numbers: u8,
    /// The deliberate mistake, if any.
    pub mutant: Option<Mutant>,
}

/// Everything that affects the next steps.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    servers: [Server; SERVERS],
    attempts: [Attempt; ATTEMPTS],
    fault: Option<&'static str>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Server {
    /// The attempt whose key is set.
    holder: Option<usize>,
    counter: u8,
    links: [Link; ATTEMPTS],
}

/// The state between an attempt and a server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Link {
    /// The number of commands that have arrived.
    arrived: usize,
    is_granted: bool,
    /// Whether the server raised its counter to the current number.
    is_raised: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Attempt {
    phase: Phase,
    /// The proposed numbers. 0 stands for none.
    numbers: [u8; 2],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    Idle,
    Asking,
    Holding,
    /// The lock was released, or its validity ended.
    Released,
    /// The attempt gave up.
    Failed,
}

/// A step of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// An attempt proposes a number, at first together with its request for the key.
    Propose {
        /// The attempt.
        attempt: usize,
        /// The number.
        number: u8,
    },
    /// The next command of an attempt arrives.
    Arrive {
        /// The attempt.
        attempt: usize,
        /// The server.
        server: usize,
    },
    /// A client releases the lock, or gives up.
    End {
        /// The attempt.
        attempt: usize,
    },
    /// A key is released, or expires.
    Remove {
        /// The server.
        server: usize,
    },
}

impl Attempt {
    /// The proposed number that counts.
    fn number(self) -> u8 {
        self.numbers.into_iter().max().unwrap_or_default()
    }
}

impl Protocol for Order {
    type State = State;
    type Step = Step;

    fn begin(&self) -> State {
        State::default()
    }

    fn steps(&self, state: &State, steps: &mut Vec<Step>) {
        for (attempt, mine) in state.attempts.iter().enumerate() {
            let granted = state.servers.iter().filter(|server| server.links[attempt].is_granted);
            let may_propose = match mine.phase {
                Phase::Idle => attempt == 0 || state.attempts[attempt - 1].phase != Phase::Idle,
                Phase::Asking => mine.numbers[1] == 0 && granted.count() >= QUORUM as usize,
                _ => false,
            };
            if may_propose {
                let is_free = |number: &u8| {
                    !state.attempts.iter().any(|attempt| attempt.numbers.contains(number))
                };
                let numbers = (mine.number() + 1..=self.numbers).filter(is_free);
                steps.extend(numbers.map(|number| Step::Propose { attempt, number }));
            }
            if matches!(mine.phase, Phase::Asking | Phase::Holding) {
                steps.push(Step::End { attempt });
            }
            let commands = mine.numbers.iter().filter(|number| **number > 0).count();
            for (server, here) in state.servers.iter().enumerate() {
                let link = here.links[attempt];
                let is_asked = link.arrived == 0 || link.is_granted || self.raises_everywhere();
                if link.arrived < commands && is_asked {
                    steps.push(Step::Arrive { attempt, server });
                }
            }
        }
        for (server, here) in state.servers.iter().enumerate() {
            let phase = here.holder.map(|holder| state.attempts[holder].phase);
            if matches!(phase, Some(Phase::Released | Phase::Failed)) {
                steps.push(Step::Remove { server });
            }
        }
    }

    fn take(&self, state: &State, step: &Step) -> State {
        let mut state = state.clone();
        match *step {
            Step::Propose { attempt, number } => {
                let mine = &mut state.attempts[attempt];
                mine.numbers[usize::from(mine.phase == Phase::Asking)] = number;
                mine.phase = Phase::Asking;
                state.servers.iter_mut().for_each(|here| here.links[attempt].is_raised = false);
            }
            Step::Arrive { attempt, server } => {
                let mine = state.attempts[attempt];
                let here = &mut state.servers[server];
                let link = &mut here.links[attempt];
                let number = mine.numbers[link.arrived];
                if link.arrived == 0 && here.holder.is_none() {
                    here.holder = Some(attempt);
                    link.is_granted = true;
                }
                link.arrived += 1;
                let is_raised = number > here.counter;
                here.counter = here.counter.max(number);
                link.is_raised |= is_raised && number == mine.number();
                self.count(&mut state, attempt);
            }
            Step::End { attempt } => {
                let phase = &mut state.attempts[attempt].phase;
                *phase = if *phase == Phase::Holding { Phase::Released } else { Phase::Failed };
            }
            Step::Remove { server } => state.servers[server].holder = None,
        }
        state
    }

    fn tidy(&self, mut state: State) -> State {
        for (attempt, mine) in state.attempts.iter().enumerate() {
            if matches!(mine.phase, Phase::Released | Phase::Failed) {
                // No answer matters any more.
                state.servers.iter_mut().for_each(|here| here.links[attempt].is_raised = false);
            }
        }
        state
    }

    fn sort(&self, mut state: State) -> State {
        state.servers.sort_unstable();
        state
    }

    fn fault(&self, state: &State) -> Option<&'static str> {
        state.fault
    }

    /// All attempts had the lock, one of them with its second number if there are enough.
    fn is_witness(&self, state: &State) -> bool {
        state.attempts.iter().all(|attempt| attempt.phase == Phase::Released)
            && (usize::from(self.numbers) == ATTEMPTS
                || state.attempts.iter().any(|attempt| attempt.numbers[1] > 0))
    }

    fn describe(&self, before: &State, step: &Step) -> String {
        let name = |attempt: usize| ["A", "B", "C"][attempt];
        match *step {
            Step::Propose { attempt, number } => format!("{} proposes {number}", name(attempt)),
            Step::Arrive { attempt, server } => {
                let after = self.take(before, step);
                let was = &before.servers[server];
                let here = &after.servers[server];
                let key = match was.holder {
                    _ if was.links[attempt].arrived > 0 => String::new(),
                    None => " sets its key and".to_owned(),
                    Some(holder) => format!(" has the key of {} and", name(holder)),
                };
                let counter = if here.counter > was.counter {
                    format!("raises its counter to {}", here.counter)
                } else {
                    format!("has its counter at {} already", here.counter)
                };
                let mine = after.attempts[attempt];
                let outcome = match mine.phase {
                    Phase::Holding if before.attempts[attempt].phase == Phase::Asking => {
                        format!(
                            ", and {} HOLDS the lock with token {}",
                            name(attempt),
                            mine.number()
                        )
                    }
                    _ => String::new(),
                };
                format!("server {}{key} {counter} for {}{outcome}", server + 1, name(attempt))
            }
            Step::End { attempt } => match before.attempts[attempt].phase {
                Phase::Holding => format!("{} releases the lock", name(attempt)),
                _ => format!("{} gives up", name(attempt)),
            },
            Step::Remove { server } => format!("the key on server {} is gone", server + 1),
        }
    }
}

impl fmt::Display for Order {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "order of {ATTEMPTS} attempts, numbers {}", self.numbers)
    }
}

impl Order {
    /// Whether the second number goes to servers that denied the lock.
    fn raises_everywhere(&self) -> bool {
        self.mutant == Some(Mutant::RaisedElsewhere)
    }

    /// Makes an attempt hold the lock once a majority granted it and raised its counters.
    fn count(&self, state: &mut State, attempt: usize) {
        let mine = state.attempts[attempt];
        let links = || state.servers.iter().map(|server| server.links[attempt]);
        let granted = links().filter(|link| link.is_granted).count();
        let counts = |link: Link| match self.mutant {
            Some(Mutant::RaisedWhereDenied) => true,
            Some(Mutant::RaisedElsewhere) => link.is_granted || mine.numbers[1] > 0,
            _ => link.is_granted,
        };
        let counters = links().map(|link| {
            if link.is_raised && counts(link) {
                Counter::Raised { by_clock: 0 }
            } else {
                Counter::NotRaised
            }
        });
        if mine.phase != Phase::Asking
            || granted < QUORUM as usize
            || !is_raised(SERVERS.into(), counters.enumerate())
        {
            return;
        }
        state.attempts[attempt].phase = Phase::Holding;
        for (other, earlier) in state.attempts.iter().enumerate() {
            if other != attempt && earlier.phase == Phase::Holding {
                state.fault = Some("two clients hold the lock");
            } else if earlier.phase == Phase::Released && earlier.number() > mine.number() {
                state.fault = Some("a later holder has a smaller token");
            }
        }
    }
}
