//! A model of a key that moves from one group of servers to another while it is in use.
//!
//! Each group is one voter here, because the other models are about the votes within a group.
//! Processes have one of three configurations: the previous one, the one that reshards, and the
//! next one. The first asks the old group for the key, the last asks the new group, and the one
//! between them asks both. The operator ends the resharding in three steps: both groups refuse the
//! previous configuration, one time to live passes, and both groups accept the next configuration.

use std::fmt;

use super::mutant::Mutant;
use super::search::Protocol;

/// The time to live of a key, in ticks.
const TTL: u8 = 2;

/// The old and the new group.
pub(super) const GROUPS: [usize; 2] = [OLD, NEW];
pub(super) const OLD: usize = 0;
const NEW: usize = 1;

/// The protocol, and the limits of the search.
#[derive(Clone, Debug)]
pub struct Resharding {
    /// The configuration of each attempt.
    pub attempts: &'static [Config],
    /// The deliberate mistake, if any.
    pub mutant: Option<Mutant>,
}

/// A configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Config {
    /// Has the old group only.
    Previous,
    /// Has both groups.
    Both,
    /// Has the new group only.
    Next,
}

/// Everything that affects the next steps.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    groups: [Group; 2],
    attempts: Vec<Attempt>,
    /// The time since both groups refuse the previous configuration.
    waited: Option<u8>,
    /// The token of the last lock.
    last: u8,
    fault: Option<&'static str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Group {
    config: Config,
    /// The attempt that has the key.
    holder: Option<usize>,
    /// The time until the key expires.
    left: u8,
    counter: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Attempt {
    phase: Phase,
    granted: [bool; 2],
    /// The rest of the lease.
    left: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    Idle,
    Asking,
    Holding,
    Ended,
}

/// A step of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A tick of time.
    Tick,
    /// An attempt begins.
    Ask {
        /// The attempt.
        attempt: usize,
    },
    /// A group sets the key.
    Grant {
        /// The attempt.
        attempt: usize,
        /// The group.
        group: usize,
    },
    /// A client extends its lease.
    Extend {
        /// The attempt.
        attempt: usize,
    },
    /// A client releases the lock, or gives up.
    End {
        /// The attempt.
        attempt: usize,
    },
    /// A group refuses the previous configuration from now on.
    RefusePrevious {
        /// The group.
        group: usize,
    },
    /// A group accepts the next configuration from now on.
    AcceptNext {
        /// The group.
        group: usize,
    },
}

impl Config {
    /// Whether a process with this configuration asks a group for the key.
    pub(super) fn asks(self, group: usize) -> bool {
        match self {
            Self::Previous => group == OLD,
            Self::Both => true,
            Self::Next => group == NEW,
        }
    }
}

impl Protocol for Resharding {
    type State = State;
    type Step = Step;

    fn begin(&self) -> State {
        let group = |config| Group { config, holder: None, left: 0, counter: 0 };
        State {
            // The old group has had locks before, and the new one has not.
            groups: [Group { counter: 1, ..group(Config::Previous) }, group(Config::Both)],
            attempts: vec![Attempt::default(); self.attempts.len()],
            waited: None,
            last: 1,
            fault: None,
        }
    }

    fn steps(&self, state: &State, steps: &mut Vec<Step>) {
        steps.push(Step::Tick);
        for (attempt, mine) in state.attempts.iter().enumerate() {
            let is_accepted = |group: &usize| self.is_accepted(state, attempt, *group);
            match mine.phase {
                Phase::Idle => steps.push(Step::Ask { attempt }),
                Phase::Asking => {
                    let asked = GROUPS.into_iter().filter(|group| self.asks(attempt, *group));
                    let granting = asked.filter(is_accepted).filter(|group| {
                        state.groups[*group].holder.is_none() && !mine.granted[*group]
                    });
                    steps.extend(granting.map(|group| Step::Grant { attempt, group }));
                    steps.push(Step::End { attempt });
                }
                Phase::Holding => {
                    let mut asked = GROUPS.into_iter().filter(|group| self.asks(attempt, *group));
                    let is_held = |group: &usize| state.groups[*group].holder == Some(attempt);
                    if asked.all(|group| is_accepted(&group) && is_held(&group)) {
                        steps.push(Step::Extend { attempt });
                    }
                    steps.push(Step::End { attempt });
                }
                Phase::Ended => {}
            }
        }
        let has_waited = state.waited.is_some_and(|waited| {
            waited >= if self.is(Mutant::AcceptedEarly) { TTL - 1 } else { TTL }
        });
        for group in GROUPS {
            match state.groups[group].config {
                Config::Previous => steps.push(Step::RefusePrevious { group }),
                Config::Both if has_waited => steps.push(Step::AcceptNext { group }),
                _ => {}
            }
        }
    }

    fn take(&self, state: &State, step: &Step) -> State {
        let mut state = state.clone();
        match *step {
            Step::Tick => tick(&mut state),
            Step::Ask { attempt } => {
                state.attempts[attempt] =
                    Attempt { phase: Phase::Asking, left: TTL, ..Attempt::default() };
            }
            Step::Grant { attempt, group } => {
                let here = &mut state.groups[group];
                here.holder = Some(attempt);
                here.left = TTL;
                state.attempts[attempt].granted[group] = true;
                self.count(&mut state, attempt);
            }
            Step::Extend { attempt } => {
                state.attempts[attempt].left = TTL;
                for here in &mut state.groups {
                    if here.holder == Some(attempt) {
                        here.left = TTL;
                    }
                }
            }
            Step::End { attempt } => {
                state.attempts[attempt] = Attempt { phase: Phase::Ended, ..Attempt::default() };
                for here in &mut state.groups {
                    if here.holder == Some(attempt) {
                        here.holder = None;
                        here.left = 0;
                    }
                }
            }
            Step::RefusePrevious { group } => {
                state.groups[group].config = Config::Both;
                if state.groups.iter().all(|group| group.config != Config::Previous) {
                    state.waited = Some(0);
                }
            }
            Step::AcceptNext { group } => {
                let largest = state.groups.iter().map(|group| group.counter).max();
                let here = &mut state.groups[group];
                here.config = Config::Next;
                if !self.is(Mutant::CountersOfItsOwn) {
                    here.counter = largest.unwrap_or_default();
                }
            }
        }
        state
    }

    fn fault(&self, state: &State) -> Option<&'static str> {
        let holding = state.attempts.iter().filter(|attempt| attempt.phase == Phase::Holding);
        if holding.count() > 1 { Some("two clients hold the lock") } else { state.fault }
    }

    fn is_witness(&self, state: &State) -> bool {
        let last = state.attempts.len() - 1;
        let earlier = usize::from(state.last) - 1;
        earlier == state.attempts.len() && state.attempts[last].phase == Phase::Holding
    }

    fn describe(&self, before: &State, step: &Step) -> String {
        let name = |attempt: usize| {
            let config = match self.attempts[attempt] {
                Config::Previous => "previous",
                Config::Both => "resharding",
                Config::Next => "next",
            };
            format!("client {} ({config})", attempt + 1)
        };
        let group_name = |group: usize| ["old", "new"][group];
        let mut text = match *step {
            Step::Tick => "a tick passes".into(),
            Step::Ask { attempt } => format!("{} asks for the key", name(attempt)),
            Step::Grant { attempt, group } => {
                format!("the {} group sets the key for {}", group_name(group), name(attempt))
            }
            Step::Extend { attempt } => format!("{} extends its lease", name(attempt)),
            Step::End { attempt } => format!("{} ends", name(attempt)),
            Step::RefusePrevious { group } => {
                format!("the {} group refuses the previous configuration", group_name(group))
            }
            Step::AcceptNext { group } => {
                format!("the {} group accepts the next configuration", group_name(group))
            }
        };
        let after = self.take(before, step);
        for (attempt, now) in after.attempts.iter().enumerate() {
            if now.phase == Phase::Holding && before.attempts[attempt].phase == Phase::Asking {
                text +=
                    &format!(", and {} HOLDS the lock with token {}", name(attempt), after.last);
            }
        }
        text
    }
}

impl fmt::Display for Resharding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = |config| self.attempts.iter().filter(|one| **one == config).count();
        let [previous, both, next] = [Config::Previous, Config::Both, Config::Next].map(count);
        write!(f, "({previous},{both},{next}), ttl {TTL}")
    }
}

impl Resharding {
    fn is(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    fn asks(&self, attempt: usize, group: usize) -> bool {
        self.attempts[attempt].asks(group)
    }

    /// Whether a group counts the vote for a process with this configuration. A process that
    /// reshards is accepted throughout.
    fn is_accepted(&self, state: &State, attempt: usize, group: usize) -> bool {
        match self.attempts[attempt] {
            Config::Both => true,
            // Votes carry the id of the incarnation. A group that keeps its id counts those of open
            // connections.
            Config::Previous if self.is(Mutant::SameIncarnation) => true,
            config => state.groups[group].config == config,
        }
    }

    /// An attempt holds the lock once all groups that it asks have set the key.
    fn count(&self, state: &mut State, attempt: usize) {
        let mine = state.attempts[attempt];
        let mut asked = GROUPS.into_iter().filter(|group| self.asks(attempt, *group));
        let is_granted = match self.mutant {
            Some(Mutant::OneGroup) => mine.granted.contains(&true),
            _ => asked.all(|group| mine.granted[group]),
        };
        if mine.phase != Phase::Asking || !is_granted {
            return;
        }
        // The smallest number that these groups accept. Clocks may propose any.
        let asked = || GROUPS.into_iter().filter(|group| self.asks(attempt, *group));
        let counters = asked().map(|group| state.groups[group].counter);
        let token = counters.max().unwrap_or_default() + 1;
        for group in asked() {
            state.groups[group].counter = token;
        }
        if token <= state.last {
            state.fault = Some("a later lock has a token that is not larger");
        }
        state.last = token;
        state.attempts[attempt].phase = Phase::Holding;
    }
}

fn tick(state: &mut State) {
    for here in &mut state.groups {
        here.left = here.left.saturating_sub(1);
        if here.left == 0 {
            here.holder = None;
        }
    }
    for mine in &mut state.attempts {
        mine.left = mine.left.saturating_sub(1);
        if mine.left == 0 && matches!(mine.phase, Phase::Asking | Phase::Holding) {
            *mine = Attempt { phase: Phase::Ended, ..Attempt::default() };
        }
    }
    state.waited = state.waited.map(|waited| TTL.min(waited + 1));
}
