//! A model of one lease whose extensions overlap, and have different TTLs.
//!
//! The lease never outlasts its key, and each confirmed extension prolongs the lease. The one
//! server of the model stands for each server of the majority that confirms an extension. It runs
//! in the plain mode, where an extension may shorten the key. The default mode only keeps keys for
//! longer.
//!
//! Extensions reach the server in the order in which they were sent, or never. The client reads
//! their confirmations in any order and at any later time, or never, because each call of `extend`
//! is a separate future.

use std::fmt;

use super::mutant::Mutant;
use super::search::Protocol;

/// The TTLs that an extension may have, in ticks. The lock is acquired with the first.
const TTLS: [u8; 3] = [2, 3, 4];

/// The most extensions.
const EXTENSIONS: usize = 4;

/// The protocol, and the limits of the search.
#[derive(Clone, Debug)]
pub struct Overlaps {
    /// The deliberate mistake, if any.
    pub mutant: Option<Mutant>,
}

/// Everything that affects the next steps.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    /// The ticks for which the server still keeps the key.
    key: u8,
    /// The ticks for which the client still relies on the lock.
    lease: u8,
    /// All extensions, in the order in which they were sent.
    extensions: Vec<Extension>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Extension {
    ttl: u8,
    /// The ticks since the extension was sent. They are counted only up to its TTL.
    age: u8,
    phase: Phase,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Phase {
    Sent,
    Lost,
    /// The server has run the extension, and the client has not read the confirmation.
    Run,
    Confirmed,
}

/// A step of the model. Extensions are numbered from zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A tick of time.
    Tick,
    /// The client sends an extension with this TTL.
    Send(u8),
    /// The server runs this extension.
    Run(usize),
    /// The network loses this extension.
    Lose(usize),
    /// The client reads the confirmation of this extension.
    Confirm(usize),
}

impl State {
    fn lowest_ttl(&self) -> u8 {
        self.extensions.iter().map(|extension| extension.ttl).min().unwrap_or_default()
    }
}

impl Overlaps {
    /// The TTL on which the client relies when it reads the confirmation of this extension.
    fn confirmed_ttl(&self, state: &State, number: usize) -> u8 {
        let ttl = state.extensions[number].ttl;
        let later = &state.extensions[number + 1..];
        let has_same_ttl = |other: &Extension| other.ttl == ttl;
        match self.mutant {
            Some(Mutant::OtherTtlIgnored) => ttl,
            Some(Mutant::OnlyLastTtlCompared) if later.last().is_some_and(has_same_ttl) => ttl,
            Some(Mutant::LaterExtensionCancels) if !later.is_empty() => 0,
            _ if later.iter().all(has_same_ttl) => ttl,
            _ => state.lowest_ttl(),
        }
    }
}

impl Protocol for Overlaps {
    type State = State;
    type Step = Step;

    fn begin(&self) -> State {
        State { key: TTLS[0], lease: TTLS[0], extensions: Vec::new() }
    }

    fn steps(&self, state: &State, steps: &mut Vec<Step>) {
        // A lease that has ended is never revived, so nothing can go wrong after its end.
        if state.lease == 0 {
            return;
        }
        steps.push(Step::Tick);
        if state.extensions.len() < EXTENSIONS {
            steps.extend(TTLS.map(Step::Send));
        }
        if let Some(oldest) = state.extensions.iter().position(|one| one.phase == Phase::Sent) {
            steps.extend([Step::Run(oldest), Step::Lose(oldest)]);
        }
        for (number, extension) in state.extensions.iter().enumerate() {
            if extension.phase == Phase::Run {
                steps.push(Step::Confirm(number));
            }
        }
    }

    fn take(&self, state: &State, step: &Step) -> State {
        let mut next = state.clone();
        match *step {
            Step::Tick => {
                next.key = next.key.saturating_sub(1);
                next.lease = next.lease.saturating_sub(1);
                for extension in &mut next.extensions {
                    extension.age = extension.ttl.min(extension.age + 1);
                }
            }
            Step::Send(ttl) => {
                next.extensions.push(Extension { ttl, age: 0, phase: Phase::Sent });
                if self.mutant != Some(Mutant::ShorterTtlCountsLate) {
                    next.lease = next.lease.min(ttl);
                }
            }
            Step::Run(number) => {
                next.key = next.extensions[number].ttl;
                next.extensions[number].phase = Phase::Run;
            }
            Step::Lose(number) => next.extensions[number].phase = Phase::Lost,
            Step::Confirm(number) => {
                let ttl = self.confirmed_ttl(state, number);
                next.lease = next.lease.max(ttl.saturating_sub(state.extensions[number].age));
                next.extensions[number].phase = Phase::Confirmed;
            }
        }
        next
    }

    fn fault(&self, state: &State) -> Option<&'static str> {
        if state.lease > state.key {
            return Some("the lease outlasts its key");
        }
        let is_wasted = |extension: &Extension| {
            let promised = state.lowest_ttl().saturating_sub(extension.age);
            extension.phase == Phase::Confirmed && state.lease < promised
        };
        let has_wasted = state.extensions.iter().any(is_wasted);
        has_wasted.then_some("a confirmed extension has not prolonged the lease")
    }

    /// A confirmed extension has carried the lease past its first TTL, although a later extension
    /// with a shorter TTL was lost.
    fn is_witness(&self, state: &State) -> bool {
        let [first, second] = state.extensions[..] else { return false };
        let is_superseded = first.phase == Phase::Confirmed && second.ttl < first.ttl;
        is_superseded && second.phase == Phase::Lost && first.age >= TTLS[0] && state.lease > 0
    }

    fn describe(&self, before: &State, step: &Step) -> String {
        match *step {
            Step::Tick => "a tick passes".into(),
            Step::Send(ttl) => {
                format!("the client sends extension {} with ttl {ttl}", before.extensions.len() + 1)
            }
            Step::Run(number) => format!("the server runs extension {}", number + 1),
            Step::Lose(number) => format!("extension {} is lost", number + 1),
            Step::Confirm(number) => {
                let lease = self.take(before, step).lease;
                format!("extension {} is confirmed, and the lease has {lease} ticks", number + 1)
            }
        }
    }
}

impl fmt::Display for Overlaps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "of {EXTENSIONS} that overlap, ttls {TTLS:?}")
    }
}
