//! Searches all reachable states of a protocol, and reports the steps to a bad one.

use std::fmt::Debug;
use std::hash::Hash;
use std::time::{Duration, Instant};

use stateright::{Checker, HasDiscoveries, Model, Property};

/// A protocol with a few clients and servers, small enough to search.
pub trait Protocol: Clone + Send + Sync + 'static {
    /// Everything that affects the next steps.
    type State: Clone + Debug + Eq + Hash + Send + Sync + 'static;
    /// A single event.
    type Step: Clone + Debug + PartialEq + Send + Sync + 'static;

    /// The initial state.
    fn begin(&self) -> Self::State;

    /// Adds the possible next steps.
    fn steps(&self, state: &Self::State, steps: &mut Vec<Self::Step>);

    /// The state after `step`.
    fn take(&self, state: &Self::State, step: &Self::Step) -> Self::State;

    /// Removes the parts of a state that can have no further effect.
    fn tidy(&self, state: Self::State) -> Self::State {
        state
    }

    /// The canonical state among all that differ only in the names of servers. The state itself, if
    /// their roles differ.
    fn sort(&self, state: Self::State) -> Self::State {
        state
    }

    /// The fault of a state, if any.
    fn fault(&self, state: &Self::State) -> Option<&'static str>;

    /// Whether the path to this state includes everything that the protocol is about.
    fn is_witness(&self, state: &Self::State) -> bool;

    /// The description of a step.
    fn describe(&self, before: &Self::State, step: &Self::Step) -> String;
}

/// The result of a search.
#[derive(Clone, Debug)]
pub struct Findings {
    /// The number of distinct states.
    pub unique: usize,
    /// The number of steps taken, including those to known states.
    pub transitions: usize,
    /// The number of steps on the longest path.
    pub depth: usize,
    /// The duration of the search.
    pub elapsed: Duration,
    /// Whether all states were searched.
    pub exhausted: bool,
    /// The state that was searched for, if it was found.
    pub found: Option<Found>,
}

/// A state that was searched for, and the path to it.
#[derive(Clone, Debug)]
pub struct Found {
    /// The fault of the state, if the search was for a fault.
    pub fault: Option<&'static str>,
    /// The descriptions of the steps.
    pub trace: Vec<String>,
}

/// Searches all states for a fault, with two threads and little memory, up to `cap` transitions.
#[must_use]
pub fn exhaust<P: Protocol>(protocol: &P, cap: usize) -> Findings {
    let begun = Instant::now();
    let searched = Searched { protocol: protocol.clone(), goal: Goal::Fault };
    let checker = searched.checker().threads(2).target_state_count(cap);
    findings(protocol, &checker.finish_when(HasDiscoveries::Any).spawn_dfs().join(), begun, cap)
}

/// Searches breadth-first for a fault, so that the path to it is the shortest one.
#[must_use]
pub fn refute<P: Protocol>(protocol: &P, cap: usize) -> Findings {
    nearest(protocol, Goal::Fault, cap)
}

/// Searches for a state whose path includes everything that the protocol is about. If there is
/// none, the absence of faults proves nothing.
#[must_use]
pub fn witness<P: Protocol>(protocol: &P, cap: usize) -> Findings {
    nearest(protocol, Goal::Witness, cap)
}

fn nearest<P: Protocol>(protocol: &P, goal: Goal, cap: usize) -> Findings {
    let begun = Instant::now();
    let searched = Searched { protocol: protocol.clone(), goal };
    let checker = searched.checker().target_state_count(cap);
    findings(protocol, &checker.finish_when(HasDiscoveries::Any).spawn_bfs().join(), begun, cap)
}

fn findings<P: Protocol>(
    protocol: &P,
    checker: &impl Checker<Searched<P>>,
    begun: Instant,
    cap: usize,
) -> Findings {
    let path = checker.discovery(PROPERTY);
    let transitions = checker.state_count();
    Findings {
        unique: checker.unique_state_count(),
        transitions,
        // A path of one state has no step.
        depth: checker.max_depth().saturating_sub(1),
        elapsed: begun.elapsed(),
        exhausted: path.is_none() && transitions < cap,
        found: path.map(|path| replay(protocol, &path.into_states())),
    }
}

/// Rebuilds the path with constant names of servers. The canonical states rename the servers, so
/// the steps are found again from the beginning.
fn replay<P: Protocol>(protocol: &P, states: &[P::State]) -> Found {
    let mut state = protocol.tidy(protocol.begin());
    let mut trace = Vec::new();
    for wanted in &states[1..] {
        let mut steps = Vec::new();
        protocol.steps(&state, &mut steps);
        let (step, next) = steps
            .into_iter()
            .map(|step| (step.clone(), protocol.tidy(protocol.take(&state, &step))))
            .find(|(_, next)| protocol.sort(next.clone()) == *wanted)
            .expect("the steps do not depend on the names of servers");
        trace.push(protocol.describe(&state, &step));
        state = next;
    }
    Found { fault: protocol.fault(&state), trace }
}

const PROPERTY: &str = "not found";

#[derive(Clone, Copy)]
enum Goal {
    Fault,
    Witness,
}

#[derive(Clone)]
struct Searched<P> {
    protocol: P,
    goal: Goal,
}

impl<P: Protocol> Searched<P> {
    fn canonical(&self, state: P::State) -> P::State {
        self.protocol.sort(self.protocol.tidy(state))
    }
}

impl<P: Protocol> Model for Searched<P> {
    type State = P::State;
    type Action = P::Step;

    fn init_states(&self) -> Vec<Self::State> {
        vec![self.canonical(self.protocol.begin())]
    }

    fn actions(&self, state: &Self::State, actions: &mut Vec<Self::Action>) {
        if self.protocol.fault(state).is_none() {
            self.protocol.steps(state, actions);
        }
    }

    fn next_state(&self, state: &Self::State, action: Self::Action) -> Option<Self::State> {
        Some(self.canonical(self.protocol.take(state, &action)))
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always(PROPERTY, |searched, state| match searched.goal {
            Goal::Fault => searched.protocol.fault(state).is_none(),
            Goal::Witness => !searched.protocol.is_witness(state),
        })]
    }
}
