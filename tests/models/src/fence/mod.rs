//! A model of fencing tokens on a few servers. Locks expire at any moment, messages are delayed or
//! lost, and servers lose their data.
//!
//! The model has neither clocks nor the key of the lock. An attempt may propose any numbers. A
//! raise that is answered 0 has no effect, so it is equivalent to one that never arrives. An answer
//! arrives with its command or never, because a client that receives it later makes the same
//! decision later. An attempt begins when its first raise arrives.
//!
//! The decisions are made by the code of the library:
//! [`is_raised`](redlock_core::internals::fence::is_raised) and [`quarantine_end`].

mod description;
mod state;

use std::fmt;

use redlock_core::internals::quarantine_end::{QuarantineEnd, ServerState, quarantine_end};

use state::{Attempt, Basis, Data, Due, Phase, Read, View};
pub use state::{Memory, State};

use super::clients::{Clients, contains};
use super::mutant::Mutant;
use super::search::Protocol;

/// The time on the clocks of the servers after a majority lost its data: as far behind as possible.
const CLOCK: u64 = 1;

/// The fencing protocol on `N` servers, and the limits of the search.
#[derive(Clone, Debug)]
pub struct Fence<const N: usize> {
    /// The clients and their attempts to lock the key.
    pub clients: Clients,
    /// How many numbers each attempt may propose, one after the other.
    pub tries: u8,
    /// The largest proposed number.
    pub numbers: u8,
    /// How often servers lose their data.
    pub losses: u8,
    /// Whether a loss may replace the data with a stale copy.
    pub failbacks: bool,
    /// How often a server is put into quarantine without losing its counters.
    pub epochs: u8,
    /// Whether the search begins late: the first attempt has acquired token 2 from the smallest
    /// majority, and one of these servers has lost its data. That counts as one of the losses.
    pub begins_late: bool,
    /// The clock floor of all servers at the beginning, or 0.
    pub floor: u8,
    /// How a client decides whether a token is ordered by the clock.
    pub memory: Memory,
    /// The number of openings that may run concurrently.
    pub supervisors: usize,
    /// The deliberate mistake, if any.
    pub mutant: Option<Mutant>,
}

/// A step of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The command to raise the counter to `number` arrives.
    Raise {
        /// The attempt.
        attempt: usize,
        /// The server.
        server: usize,
        /// The number.
        number: u8,
    },
    /// A server loses its data.
    Lose {
        /// The server.
        server: usize,
        /// The kind of loss.
        loss: Loss,
    },
    /// A supervisor reads that the quarantine of a server is over.
    See {
        /// The supervisor.
        supervisor: usize,
        /// The server.
        server: usize,
    },
    /// A supervisor reads the state of a server.
    Read {
        /// The supervisor.
        supervisor: usize,
        /// The server.
        server: usize,
    },
    /// The command to open a server arrives.
    EndQuarantine {
        /// The supervisor.
        supervisor: usize,
        /// The server.
        server: usize,
    },
    /// A supervisor gives up, and may start again.
    Abandon {
        /// The supervisor.
        supervisor: usize,
    },
}

/// The kind of a data loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// Nothing is left.
    Flush,
    /// A stale copy replaces the data. Its counter has the value from the beginning of the
    /// incarnation.
    Failback,
    /// Only the right to vote is lost, because a client raised the epoch.
    Epoch,
}

impl<const N: usize> Protocol for Fence<N> {
    type State = State<N>;
    type Step = Step;

    fn begin(&self) -> State<N> {
        let state = State::begin(self.floor);
        if self.begins_late { state.returned(2) } else { state }
    }

    fn steps(&self, state: &State<N>, steps: &mut Vec<Step>) {
        for attempt in 0..self.clients.attempts() {
            for server in 0..N {
                self.raise_steps(state, attempt, server, steps);
            }
        }
        for supervisor in 0..self.supervisors {
            let before = supervisor.checked_sub(1);
            if before.is_none_or(|before| state.is_ending_quarantine(before)) {
                self.supervisor_steps(state, supervisor, steps);
            }
        }
        for (server, here) in state.servers.iter().enumerate() {
            let mut lose = |loss| steps.push(Step::Lose { server, loss });
            if state.losses < self.losses {
                lose(Loss::Flush);
                if self.failbacks && matches!(here.data, Data::Voting | Data::Kept) {
                    lose(Loss::Failback);
                }
            }
            if state.epochs < self.epochs && here.data == Data::Voting {
                lose(Loss::Epoch);
            }
        }
    }

    fn take(&self, state: &State<N>, step: &Step) -> State<N> {
        let mut state = state.clone();
        match *step {
            Step::Raise { attempt, server, number } => {
                self.raise(&mut state, attempt, server, number);
            }
            Step::Lose { server, loss } => self.lose(&mut state, server, loss),
            Step::See { supervisor, server } => {
                state.end_quarantine(server);
                state.servers[server].views[supervisor].due = Due::Now;
            }
            Step::Read { supervisor, server } => {
                let read = self.read(&state, supervisor, server);
                state.servers[server].views[supervisor].read = Some(read);
            }
            Step::EndQuarantine { supervisor, server } => {
                self.end_quarantine(&mut state, supervisor, server)
            }
            Step::Abandon { supervisor } => {
                let views = state.servers.iter_mut().map(|server| &mut server.views[supervisor]);
                views.for_each(|view| *view = View::default());
            }
        }
        state
    }

    fn tidy(&self, mut state: State<N>) -> State<N> {
        let tries = if self.mutant.is_none() { self.tries } else { u8::MAX };
        state.tidy(tries, self.is(Mutant::OtherQuarantine));
        if self.memory != Memory::Incarnations {
            for server in &mut state.servers {
                server.familiar = 0;
            }
        }
        if !self.failbacks || state.losses == self.losses {
            for server in &mut state.servers {
                server.base = 0;
            }
        }
        state
    }

    fn sort(&self, mut state: State<N>) -> State<N> {
        state.servers.sort_unstable();
        state
    }

    fn fault(&self, state: &State<N>) -> Option<&'static str> {
        state.fault
    }

    fn is_witness(&self, state: &State<N>) -> bool {
        let returned = state.attempts_in(Phase::Returned).count_ones() as usize;
        let has_floor = state.attempts.iter().any(|attempt| attempt.by_clock);
        returned == self.clients.attempts()
            && state.losses == self.losses
            && state.epochs == self.epochs
            && state.servers.iter().all(|server| server.data == Data::Voting)
            && (has_floor || usize::from(self.losses) < State::<N>::QUORUM)
    }

    fn describe(&self, before: &State<N>, step: &Step) -> String {
        description::describe(self, before, step)
    }
}

impl<const N: usize> fmt::Display for Fence<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if N != 3 {
            write!(f, "of {N} ")?;
        }
        write!(f, "{}, tries {}, numbers {}", self.clients, self.tries, self.numbers)?;
        if self.losses > 0 {
            let failbacks = if self.failbacks { " or failbacks" } else { "" };
            write!(f, ", losses{failbacks} {}", self.losses)?;
        }
        if self.epochs > 0 {
            write!(f, ", epochs {}", self.epochs)?;
        }
        if self.begins_late {
            f.write_str(", begun late")?;
        }
        if self.floor > 0 {
            write!(f, ", floor {}", self.floor)?;
        }
        if self.memory == Memory::Incarnations {
            f.write_str(", remembered")?;
        }
        if self.supervisors > 1 {
            write!(f, ", supervisors {}", self.supervisors)?;
        }
        Ok(())
    }
}

impl<const N: usize> Fence<N> {
    fn is(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    /// A client makes its attempts in order. Equivalent clients begin in order.
    fn may_begin(&self, state: &State<N>, attempt: usize) -> bool {
        let begun = |attempt: usize| state.attempts[attempt].phase != Phase::Idle;
        match (self.clients.before(attempt), self.clients.equivalent(attempt)) {
            (Some(before), _) => begun(before),
            (None, Some(equivalent)) => begun(equivalent),
            (None, None) => true,
        }
    }

    fn raise_steps(&self, state: &State<N>, attempt: usize, server: usize, steps: &mut Vec<Step>) {
        let here = &state.servers[server];
        let mine = &state.attempts[attempt];
        // A stale copy has the same id.
        let is_there =
            matches!(here.data, Data::Voting | Data::Copied) && !here.links[attempt].is_gone;
        if !is_there || mine.phase == Phase::Idle && !self.may_begin(state, attempt) {
            return;
        }
        let has_effect = |number: u8| {
            let is_current =
                mine.phase == Phase::Idle || mine.phase == Phase::Asking && number >= mine.number();
            let is_counted = number == mine.number() && here.links[attempt].raised.is_some();
            number > here.counter
                || is_current && !is_counted && self.counts_at_zero(number, here.counter)
        };
        let sent = mine.numbers.iter().copied().filter(|number| *number > 0);
        let is_open = matches!(mine.phase, Phase::Idle | Phase::Asking) && mine.tries < self.tries;
        let new = if is_open { mine.number() + 1..self.numbers + 1 } else { 0..0 };
        let numbers = sent.chain(new).filter(|number| has_effect(*number));
        steps.extend(numbers.map(|number| Step::Raise { attempt, server, number }));
    }

    /// Whether an answer of 0 counts as a 1.
    fn counts_at_zero(&self, number: u8, counter: u8) -> bool {
        self.is(Mutant::CountedAtZero) || self.is(Mutant::EqualProposals) && number == counter
    }

    fn raise(&self, state: &mut State<N>, attempt: usize, server: usize, number: u8) {
        if state.attempts[attempt].phase == Phase::Idle {
            if let Some(before) = self.clients.before(attempt) {
                state.attempts[before].fail();
            }
            let after = state.attempts_in(Phase::Returned);
            state.attempts[attempt] = Attempt { phase: Phase::Asking, after, ..Attempt::default() };
        }
        let mine = &mut state.attempts[attempt];
        if mine.phase == Phase::Asking && number > mine.number() {
            mine.propose(number);
            if !self.is(Mutant::MixedNumbers) {
                for server in &mut state.servers {
                    server.links[attempt].raised = None;
                }
            }
        }
        let mine = state.attempts[attempt];
        let here = &mut state.servers[server];
        here.counter = here.counter.max(number);
        let passes_data_loss_check = here.data == Data::Voting || self.is(Mutant::NoInfo);
        if mine.phase == Phase::Asking && number == mine.number() && passes_data_loss_check {
            here.links[attempt].raised = Some(here.floor);
            let memory = match self.mutant {
                Some(Mutant::FloorRemembered) => Memory::Floor,
                _ => self.memory,
            };
            let basis = Basis { clients: self.clients, memory };
            state.count(attempt, self.clients.client_of(attempt), basis);
        }
    }

    fn lose(&self, state: &mut State<N>, server: usize, loss: Loss) {
        let asking = state.attempts_in(Phase::Asking);
        let begun = state.attempts.map(|attempt| attempt.phase != Phase::Idle);
        let here = &mut state.servers[server];
        match loss {
            Loss::Epoch => {
                state.epochs += 1;
                here.data = Data::Kept;
            }
            Loss::Flush => {
                state.losses += 1;
                here.data = Data::Lost;
            }
            Loss::Failback => {
                state.losses += 1;
                // The set of counters is renamed in a quarantine, and a copy has the new name too.
                here.data = if here.data == Data::Kept { Data::Lost } else { Data::Copied };
                here.counter = here.base;
            }
        }
        here.quarantine = if self.is(Mutant::NoQuarantine) { 0 } else { asking };
        for (link, begun) in here.links.iter_mut().zip(begun) {
            link.is_gone |= begun && here.data != Data::Copied;
        }
        for view in &mut here.views {
            if view.due == Due::Now {
                view.due = Due::Earlier;
            }
        }
        if state.lost() >= State::<N>::QUORUM {
            for attempt in &mut state.attempts {
                attempt.forgotten |= attempt.phase != Phase::Idle;
            }
        }
    }

    /// A supervisor reads which quarantines are over, then reads the states of all servers, and
    /// then opens the servers from the first step.
    fn supervisor_steps(&self, state: &State<N>, supervisor: usize, steps: &mut Vec<Step>) {
        let is_reading = state.is_reading(supervisor);
        let sees_any = state.servers.iter().any(|server| server.views[supervisor].due != Due::No);
        let reads_early = self.is(Mutant::EarlyRead);
        let is_any_quarantined = state.servers.iter().any(|server| server.data != Data::Voting);
        for (server, here) in state.servers.iter().enumerate() {
            let view = here.views[supervisor];
            if here.data != Data::Voting && view.due == Due::No && (!is_reading || reads_early) {
                steps.push(Step::See { supervisor, server });
            }
            if view.read.is_none()
                && (sees_any || reads_early && (is_any_quarantined || state.losses < self.losses))
                && self.may_read(state, supervisor, server)
            {
                steps.push(Step::Read { supervisor, server });
            }
            let is_same = match view.due {
                Due::No => false,
                Due::Now => true,
                Due::Earlier => self.is(Mutant::OtherQuarantine),
            };
            if is_same
                && here.data != Data::Voting
                && self.quarantine_end(state, supervisor).is_some()
            {
                steps.push(Step::EndQuarantine { supervisor, server });
            }
        }
        if state.is_ending_quarantine(supervisor) {
            steps.push(Step::Abandon { supervisor });
        }
    }

    /// A server counts as lost only if its quarantine was read as over before the states were read.
    fn may_read(&self, state: &State<N>, supervisor: usize, server: usize) -> bool {
        let here = &state.servers[server];
        match self.read(state, supervisor, server) {
            Read::Kept { .. } => true,
            Read::Lost => {
                here.views[supervisor].due == Due::Now
                    || self.is(Mutant::LostUnseen) && here.quarantine == 0
            }
        }
    }

    fn read(&self, state: &State<N>, supervisor: usize, server: usize) -> Read {
        let here = &state.servers[server];
        // A supervisor that read the quarantine of a server treats its data as lost.
        let is_unwitnessed =
            self.is(Mutant::UnwitnessedRead) && here.views[supervisor].due == Due::No;
        match here.data {
            Data::Copied if !is_unwitnessed => Read::Lost,
            Data::Lost => Read::Lost,
            Data::Voting | Data::Kept | Data::Copied => {
                Read::Kept { highest: here.counter, floor: here.floor }
            }
        }
    }

    /// The counters with which `supervisor` would open servers, from the states that it has read.
    fn quarantine_end(&self, state: &State<N>, supervisor: usize) -> Option<QuarantineEnd> {
        let reads = state.servers.iter().map(|server| server.views[supervisor].read);
        let unread = match self.mutant {
            Some(Mutant::UntoldIsLost) => ServerState::Lost,
            _ => ServerState::Unknown,
        };
        let states: Vec<ServerState> =
            reads.map(|read| read.map_or(unread, ServerState::from)).collect();
        let sound = quarantine_end(&states, CLOCK);
        let kept = states.iter().filter_map(|state| match *state {
            ServerState::Kept { highest, .. } => Some(highest),
            _ => None,
        });
        let known = kept.clone().count();
        let smallest = kept.min().unwrap_or_default();
        let is_known = known >= State::<N>::QUORUM;
        match self.mutant {
            Some(Mutant::UnknownIsZero) => Some(QuarantineEnd { value: 0, floor: 0 }),
            Some(Mutant::BelowLargest) if is_known => {
                sound.map(|sound| QuarantineEnd { value: smallest, ..sound })
            }
            Some(Mutant::FloorForgotten) if is_known => {
                sound.map(|sound| QuarantineEnd { floor: 0, ..sound })
            }
            _ => sound,
        }
    }

    fn end_quarantine(&self, state: &mut State<N>, supervisor: usize, server: usize) {
        let Some(QuarantineEnd { value, floor }) = self.quarantine_end(state, supervisor) else {
            return;
        };
        let ended = state.attempts_in(Phase::Returned) | state.attempts_in(Phase::Failed);
        let here = &mut state.servers[server];
        here.data = Data::Voting;
        here.counter = value as u8;
        here.base = value as u8;
        here.floor = floor as u8;
        here.quarantine = 0;
        here.familiar = 0;
        for (attempt, link) in here.links.iter_mut().enumerate() {
            link.is_gone |= contains(ended, attempt);
        }
        for view in &mut here.views {
            if view.due == Due::Now {
                view.due = Due::Earlier;
            }
        }
    }
}
