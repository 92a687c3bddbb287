//! A model of a lease on a single server that loses its data.
//!
//! A server in quarantine grants no lock, so the holder of a valid lease is the only client that
//! may have one. Its renewal therefore sets the missing key again, with `NX`. That counts if the
//! answer arrives while the lease is valid, and the new validity begins with the request.
//!
//! Servers lose their data at any time and any number of times, and leases are renewed just as
//! often. Commands arrive late or never. A renewal that its client no longer waits for may even
//! arrive several times, because several of them may be under way, and after the release, because
//! the standby sends it on another connection. Clocks run at the same rate.
//!
//! A client may renew at any moment, which includes the early renewals of a process that knows of
//! the quarantine. The reclaims that share a call of the script run one after the other, and none
//! reads the key of another lock. So for one key, such a call is one [`Step::Extend`] for each of
//! its reclaims, with no other step between them.
//!
//! With Sentinels, a loss can also be a failover. Processes then use the previous server for some
//! time after the first contact with the new one, which sets no missing key until they have left.

use std::fmt;

use super::clients::{ATTEMPTS, Clients};
use super::mutant::Mutant;
use super::search::Protocol;

/// The protocol, and the limits of the search. Times are in ticks.
#[derive(Clone, Debug)]
pub struct Reclaim {
    /// The clients and their attempts to lock the key.
    pub clients: Clients,
    /// The time to live of a key.
    pub ttl: u8,
    /// For how long processes may use the previous server after a failover. 0: there is none.
    pub leaving: u8,
    /// The deliberate mistake, if any.
    pub mutant: Option<Mutant>,
}

/// Everything that affects the next steps.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    /// The attempt whose token is under the key.
    holder: Option<usize>,
    /// The time until the key expires.
    left: u8,
    /// The time until the server votes again.
    quarantine: u8,
    /// The time until all processes have left the previous server.
    leaving: u8,
    /// The attempt whose token is under the key of the previous server, and the time until that
    /// expires.
    previous: Option<(usize, u8)>,
    /// The time until the previous server votes.
    previous_quarantine: u8,
    attempts: [Attempt; ATTEMPTS],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Attempt {
    phase: Phase,
    /// The rest of the lease.
    left: u8,
    /// The SET is under way.
    set: bool,
    renewal: Option<Renewal>,
    /// A renewal is under way, and the client does not wait for its answer.
    late_renewal: bool,
    /// A release is under way.
    release: bool,
}

/// A renewal whose answer the client waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Renewal {
    /// The rest of the validity that it gives to the lease.
    left: u8,
    /// The server has extended the key or set it again.
    is_done: bool,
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
    /// The server loses its data.
    Lose,
    /// Another server takes over.
    FailOver,
    /// An attempt begins.
    Ask {
        /// The attempt.
        attempt: usize,
    },
    /// The SET arrives on a server without the key.
    Acquire {
        /// The attempt.
        attempt: usize,
    },
    /// The SET arrives on the previous server, which does not have the key.
    AcquirePrevious {
        /// The attempt.
        attempt: usize,
    },
    /// A renewal extends the key of the previous server.
    ExtendPrevious {
        /// The attempt.
        attempt: usize,
    },
    /// A client sends a renewal.
    Renew {
        /// The attempt.
        attempt: usize,
    },
    /// A renewal arrives on a server that extends the key or sets it again.
    Extend {
        /// The attempt.
        attempt: usize,
        /// Whether the client no longer waits for the answer.
        is_late: bool,
    },
    /// The answer to a renewal arrives.
    Answer {
        /// The attempt.
        attempt: usize,
    },
    /// A client releases the lock, or gives up.
    End {
        /// The attempt.
        attempt: usize,
    },
    /// The release arrives on a server that has the key with this token.
    Release {
        /// The attempt.
        attempt: usize,
    },
}

impl Protocol for Reclaim {
    type State = State;
    type Step = Step;

    fn begin(&self) -> State {
        State::default()
    }

    fn steps(&self, state: &State, steps: &mut Vec<Step>) {
        steps.extend([Step::Tick, Step::Lose]);
        if self.leaving > 0 && state.leaving == 0 {
            steps.push(Step::FailOver);
        }
        for attempt in 0..self.clients.attempts() {
            let mine = &state.attempts[attempt];
            match mine.phase {
                Phase::Idle if self.may_begin(state, attempt) => steps.push(Step::Ask { attempt }),
                Phase::Asking => steps.push(Step::End { attempt }),
                Phase::Holding => steps.extend([Step::Renew { attempt }, Step::End { attempt }]),
                Phase::Idle | Phase::Ended => {}
            }
            if mine.set && state.holder.is_none() {
                steps.push(Step::Acquire { attempt });
            }
            let previous_votes = state.leaving > 0 && state.previous_quarantine == 0;
            if mine.set && previous_votes && state.previous.is_none() {
                steps.push(Step::AcquirePrevious { attempt });
            }
            if state.previous.is_some_and(|(holder, _)| holder == attempt)
                && mine.renewal.is_some_and(|renewal| !renewal.is_done)
            {
                steps.push(Step::ExtendPrevious { attempt });
            }
            if self.may_extend(state, attempt) {
                if mine.renewal.is_some_and(|renewal| !renewal.is_done) {
                    steps.push(Step::Extend { attempt, is_late: false });
                }
                if mine.late_renewal {
                    steps.push(Step::Extend { attempt, is_late: true });
                }
            }
            if mine.renewal.is_some_and(|renewal| renewal.is_done) {
                steps.push(Step::Answer { attempt });
            }
            if mine.release && state.holder == Some(attempt) {
                steps.push(Step::Release { attempt });
            }
        }
    }

    fn take(&self, state: &State, step: &Step) -> State {
        let mut state = state.clone();
        match *step {
            Step::Tick => self.tick(&mut state),
            Step::Lose => {
                state.holder = None;
                state.left = 0;
                if state.quarantine == 0 || !self.is(Mutant::SameQuarantine) {
                    state.quarantine = self.ttl + self.leaving;
                }
            }
            Step::FailOver => {
                state.previous = state.holder.take().map(|holder| (holder, state.left));
                state.left = 0;
                state.leaving = self.leaving;
                state.previous_quarantine = state.quarantine;
                state.quarantine = self.ttl + self.leaving;
            }
            Step::Ask { attempt } => {
                let phase = Phase::Asking;
                let left = self.ttl;
                state.attempts[attempt] = Attempt { phase, left, set: true, ..Attempt::default() };
            }
            Step::Acquire { attempt } => {
                state.holder = Some(attempt);
                state.left = self.ttl;
                let mine = &mut state.attempts[attempt];
                mine.set = false;
                if mine.phase == Phase::Asking && state.quarantine == 0 {
                    mine.phase = Phase::Holding;
                }
            }
            Step::AcquirePrevious { attempt } => {
                state.previous = Some((attempt, self.ttl));
                let mine = &mut state.attempts[attempt];
                mine.set = false;
                if mine.phase == Phase::Asking {
                    mine.phase = Phase::Holding;
                }
            }
            Step::ExtendPrevious { attempt } => {
                state.previous = Some((attempt, self.ttl));
                if let Some(renewal) = &mut state.attempts[attempt].renewal {
                    renewal.is_done = true;
                }
            }
            Step::Renew { attempt } => {
                let mine = &mut state.attempts[attempt];
                mine.stop_waiting();
                mine.renewal = Some(Renewal { left: self.ttl, is_done: false });
            }
            Step::Extend { attempt, is_late } => {
                state.holder = Some(attempt);
                state.left = self.ttl;
                if let Some(renewal) = &mut state.attempts[attempt].renewal {
                    renewal.is_done |= !is_late;
                }
            }
            Step::Answer { attempt } => {
                let is_reclaimed = state.quarantine > 0;
                let mine = &mut state.attempts[attempt];
                if let Some(renewal) = mine.renewal.take() {
                    mine.phase = Phase::Holding;
                    mine.left = match self.mutant {
                        Some(Mutant::ReclaimedFromTheAnswer) if is_reclaimed => self.ttl,
                        _ => renewal.left,
                    };
                }
            }
            Step::End { attempt } => state.attempts[attempt].end(),
            Step::Release { attempt } => {
                state.holder = None;
                state.left = 0;
                state.attempts[attempt].release = false;
            }
        }
        state
    }

    fn fault(&self, state: &State) -> Option<&'static str> {
        let holding = state.attempts.iter().filter(|attempt| attempt.phase == Phase::Holding);
        (holding.count() > 1).then_some("two clients hold the lock")
    }

    /// The last attempt was renewed with a key that was set after the loss, and the earlier ones
    /// have ended.
    fn is_witness(&self, state: &State) -> bool {
        let last = self.clients.attempts() - 1;
        let mine = &state.attempts[last];
        state.attempts[..last].iter().all(|attempt| attempt.phase == Phase::Ended)
            && mine.phase == Phase::Holding
            && state.holder == Some(last)
            && state.quarantine > 0
            && mine.left > state.quarantine
    }

    fn describe(&self, before: &State, step: &Step) -> String {
        let name = |attempt: usize| self.clients.name(attempt);
        let after = self.take(before, step);
        let where_ =
            if before.quarantine > 0 { "the server, in its quarantine," } else { "the server" };
        let mut text = match *step {
            Step::Tick => "a tick".to_owned(),
            Step::Lose => "the server loses its data".to_owned(),
            Step::FailOver => "another server takes over".to_owned(),
            Step::Ask { attempt } => format!("{} asks for the key", name(attempt)),
            Step::Acquire { attempt } => format!("{where_} sets the key for {}", name(attempt)),
            Step::AcquirePrevious { attempt } => {
                format!("the previous server sets the key for {}", name(attempt))
            }
            Step::ExtendPrevious { attempt } => {
                format!("the previous server extends the key of {}", name(attempt))
            }
            Step::Renew { attempt } => format!("{} asks for a renewal", name(attempt)),
            Step::Extend { attempt, is_late } => {
                let late = if is_late { ", late" } else { "" };
                let what = match before.holder {
                    Some(holder) if holder == attempt => "extends the key of".to_owned(),
                    Some(holder) => format!("replaces the key of {} by that of", name(holder)),
                    None => "sets the key again for".to_owned(),
                };
                format!("{where_} {what} {}{late}", name(attempt))
            }
            Step::Answer { attempt } => format!("the answer reaches {}", name(attempt)),
            Step::End { attempt } => format!("{} ends, and sends a release", name(attempt)),
            Step::Release { attempt } => {
                format!("the release of {} deletes the key", name(attempt))
            }
        };
        if matches!(step, Step::Tick) {
            if let (Some(holder), None) = (before.holder, after.holder) {
                text += &format!("; the key of {} expires", name(holder));
            }
            if before.quarantine > 0 && after.quarantine == 0 {
                text += "; the quarantine ends";
            }
        }
        for (attempt, now) in after.attempts.iter().enumerate() {
            match (before.attempts[attempt].phase, now.phase) {
                (Phase::Asking | Phase::Ended, Phase::Holding) => {
                    text += &format!(", and {} HOLDS the lock", name(attempt));
                }
                (Phase::Holding, Phase::Ended) if matches!(step, Step::Tick) => {
                    text += &format!("; the lease of {} ends", name(attempt));
                }
                _ => {}
            }
        }
        text
    }
}

impl fmt::Display for Reclaim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, ttl {}", self.clients, self.ttl)?;
        if self.leaving > 0 { write!(f, ", failovers {}", self.leaving) } else { Ok(()) }
    }
}

impl Attempt {
    /// An answer to the last renewal no longer counts.
    fn stop_waiting(&mut self) {
        let renewal = self.renewal.take();
        self.late_renewal |= renewal.is_some_and(|renewal| !renewal.is_done);
    }

    /// The client stops relying on the lock, and releases it.
    fn end(&mut self) {
        self.stop_waiting();
        self.phase = Phase::Ended;
        self.left = 0;
        self.release = true;
    }
}

impl Reclaim {
    fn is(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    fn may_begin(&self, state: &State, attempt: usize) -> bool {
        let phase_of = |other: usize| state.attempts[other].phase;
        match (self.clients.before(attempt), self.clients.equivalent(attempt)) {
            (Some(before), _) => phase_of(before) == Phase::Ended,
            (None, Some(equivalent)) => phase_of(equivalent) != Phase::Idle,
            (None, None) => true,
        }
    }

    /// Whether the server extends the key of `attempt`, or sets it again.
    fn may_extend(&self, state: &State, attempt: usize) -> bool {
        match state.holder {
            Some(holder) if holder == attempt => true,
            Some(_) => state.quarantine > 0 && self.is(Mutant::Overwritten),
            None => state.leaving == 0 || self.is(Mutant::ReclaimedEarly),
        }
    }

    fn tick(&self, state: &mut State) {
        state.left = state.left.saturating_sub(1);
        if state.left == 0 {
            state.holder = None;
        }
        state.quarantine = state.quarantine.saturating_sub(1);
        state.leaving = state.leaving.saturating_sub(1);
        state.previous_quarantine = state.previous_quarantine.saturating_sub(1);
        state.previous = state
            .previous
            .map(|(holder, left)| (holder, left - 1))
            .filter(|(_, left)| *left > 0 && state.leaving > 0);
        for mine in &mut state.attempts {
            if let Some(renewal) = &mut mine.renewal {
                renewal.left -= 1;
                if renewal.left == 0 {
                    mine.stop_waiting();
                }
            }
            if !matches!(mine.phase, Phase::Asking | Phase::Holding) {
                continue;
            }
            mine.left -= 1;
            if mine.left == 0 {
                match mine.renewal {
                    Some(_) if self.is(Mutant::ReclaimedLate) => mine.phase = Phase::Ended,
                    _ => mine.end(),
                }
            }
        }
    }
}
