//! A model of leases on three servers. Clocks run at different rates, messages are delayed or lost,
//! and servers lose their data and vote again after a quarantine.
//!
//! Time passes in ticks for all at once. The clock of a server may gain ticks while a key lives,
//! and the clock of a client may miss ticks while a lease runs. The opposite drift makes a lock
//! safer. The first command of an attempt arrives when the attempt begins, and answers arrive
//! immediately, because both give the client the longest lease.
//!
//! A SET runs whenever it arrives, even in a quarantine. It counts after a raise behind it was
//! answered 1 under an id that was known before, because nothing was lost in between. If no data is
//! lost, both arrive together.

mod description;
mod state;

use std::fmt;

pub use state::State;
use state::{Extend, Phase, Stopwatch, Timer};

use super::clients::{Clients, QUORUM, SERVERS, Set, contains, set_of};
use super::mutant::Mutant;
use super::search::Protocol;

/// The lease protocol, and the limits of the search. Times are in ticks.
#[derive(Clone, Debug)]
pub struct Lease {
    /// The clients and their attempts to lock the key.
    pub clients: Clients,
    /// The time to live of a key.
    pub ttl: u8,
    /// How many ticks the clock of a server may gain in that time.
    pub gain: u8,
    /// How many ticks the clock of a client may miss in that time.
    pub miss: u8,
    /// How often servers lose their data.
    pub crashes: u8,
    /// How often each successful attempt may extend its lease.
    pub extensions: u8,
    /// Whether an extension sets the key again on servers without it.
    pub repairs: bool,
    /// Whether an extension sets the key again on servers in quarantine. It counts on those that
    /// confirmed the lease.
    pub reclaims: bool,
    /// Whether a server reports its id during the quarantine already. Its counters are complete
    /// only afterwards.
    pub early_ids: bool,
    /// The deliberate mistake, if any.
    pub mutant: Option<Mutant>,
}

/// A step of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A tick of time. The clocks of the clients of these attempts miss it.
    Tick {
        /// The attempts.
        missed: Set,
    },
    /// The clock of a server gains a tick.
    Gain {
        /// The server.
        server: usize,
    },
    /// A server loses its data.
    Crash {
        /// The server.
        server: usize,
    },
    /// The SET arrives on a server without the key.
    Acquire {
        /// The attempt.
        attempt: usize,
        /// The server.
        server: usize,
    },
    /// The raise is answered 1, and the server still has the known id.
    Prove {
        /// The attempt.
        attempt: usize,
        /// The server.
        server: usize,
    },
    /// A client sends the commands to extend.
    SendExtend {
        /// The attempt.
        attempt: usize,
    },
    /// The command to extend arrives on a server that has the key with this token.
    Extend {
        /// The attempt.
        attempt: usize,
        /// The server.
        server: usize,
    },
    /// The command to extend arrives on a server without the key, and a repair is sent.
    Miss {
        /// The attempt.
        attempt: usize,
        /// The server.
        server: usize,
    },
    /// The command to extend arrives on a server in quarantine, which sets the key again or extends
    /// it.
    Reclaim {
        /// The attempt.
        attempt: usize,
        /// The server.
        server: usize,
    },
    /// The repair arrives on a server without the key.
    Repair {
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
    /// The release arrives on a server that has the key with this token.
    Release {
        /// The attempt.
        attempt: usize,
        /// The server.
        server: usize,
    },
}

impl Protocol for Lease {
    type State = State;
    type Step = Step;

    fn begin(&self) -> State {
        State::begin()
    }

    fn steps(&self, state: &State, steps: &mut Vec<Step>) {
        self.passing_of_time(state, steps);
        for attempt in 0..self.clients.attempts() {
            let phase = state.attempts[attempt].phase;
            if phase.is_under_way() {
                steps.push(Step::End { attempt });
            }
            let mine = &state.attempts[attempt];
            if phase == Phase::Holding
                && mine.extensions < self.extensions
                && mine.extension.is_none()
            {
                steps.push(Step::SendExtend { attempt });
            }
            for server in 0..SERVERS {
                self.arrivals(state, attempt, server, steps);
            }
        }
    }

    fn take(&self, state: &State, step: &Step) -> State {
        let mut state = state.clone();
        match *step {
            Step::Tick { missed } => self.tick(&mut state, missed),
            Step::Gain { server } => state.servers[server].gain(),
            Step::Crash { server } => self.crash(&mut state, server),
            Step::Acquire { attempt, server } => self.acquire(&mut state, attempt, server),
            Step::Prove { attempt, server } => {
                state.servers[server].links[attempt].is_proven = true;
                self.count(&mut state, attempt);
            }
            Step::SendExtend { attempt } => {
                state.attempts[attempt].extensions += 1;
                state.attempts[attempt].extension = Some(Stopwatch::default());
                for server in &mut state.servers {
                    server.links[attempt].extend = Extend::Sent;
                    server.links[attempt].release = self.is(Mutant::FailedExtendReleases);
                }
            }
            Step::Extend { attempt, server } => {
                state.servers[server].key = Timer::new(self.ttl);
                state.servers[server].links[attempt].extend = Extend::Done;
                self.count_extension(&mut state, attempt);
            }
            Step::Miss { attempt, server } => {
                let rest = self.validity() - state.attempts[attempt].lease.elapsed;
                let link = &mut state.servers[server].links[attempt];
                link.repair = Some(rest);
                link.extend = Extend::Missed;
                if self.is(Mutant::RepairCounts) {
                    link.extend = Extend::Done;
                    self.count_extension(&mut state, attempt);
                }
            }
            Step::Reclaim { attempt, server } => {
                let here = &mut state.servers[server];
                here.put(attempt, self.ttl);
                let link = &mut here.links[attempt];
                let counts = link.has_confirmed || self.is(Mutant::ReclaimedUnconfirmed);
                link.extend = if counts { Extend::Done } else { Extend::Missed };
                self.count_extension(&mut state, attempt);
            }
            Step::Repair { attempt, server } => {
                let here = &mut state.servers[server];
                let rest = here.links[attempt].repair.take().unwrap_or_default();
                here.put(attempt, rest);
            }
            Step::End { attempt } => end(&mut state, attempt),
            Step::Release { attempt, server } => {
                state.servers[server].links[attempt].release = false;
                state.servers[server].delete();
            }
        }
        state
    }

    fn tidy(&self, mut state: State) -> State {
        if !self.is(Mutant::ReusedToken) {
            state.tidy(self.repairs, self.reclaims);
        }
        state
    }

    fn sort(&self, mut state: State) -> State {
        state.servers.sort_unstable();
        state
    }

    fn fault(&self, state: &State) -> Option<&'static str> {
        (state.holding().count_ones() > 1).then_some("two clients hold the lock")
    }

    fn is_witness(&self, state: &State) -> bool {
        let last = self.clients.attempts() - 1;
        let began = state.attempts[..last].iter().all(|attempt| attempt.phase == Phase::Ended);
        began
            && state.attempts[last].phase == Phase::Holding
            && state.attempts[last].extensions == self.extensions
            && state.crashes == self.crashes
            && (!self.repairs || self.extensions < 2 || state.was_repaired(last, self.ttl))
    }

    fn describe(&self, before: &State, step: &Step) -> String {
        description::describe(self, before, step)
    }
}

impl fmt::Display for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, ttl {}", self.clients, self.ttl)?;
        if self.gain + self.miss > 0 {
            write!(f, ", drift {}+{}", self.gain, self.miss)?;
        }
        if self.extensions > 0 {
            write!(f, ", extensions {}", self.extensions)?;
        }
        if self.repairs {
            f.write_str(", repaired")?;
        }
        if self.reclaims {
            f.write_str(", reclaimed")?;
        }
        if self.crashes > 0 {
            write!(f, ", crashes {}", self.crashes)?;
        }
        if self.early_ids {
            f.write_str(", early ids")?;
        }
        Ok(())
    }
}

impl Lease {
    fn is(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    /// Adds the commands of `attempt` that may arrive at `server`.
    fn arrivals(&self, state: &State, attempt: usize, server: usize, steps: &mut Vec<Step>) {
        let here = &state.servers[server];
        let link = &here.links[attempt];
        let phase = state.attempts[attempt].phase;
        let is_free = here.holder.is_none();
        let is_ours = self.is_holder(here.holder, attempt);
        // An attempt begins on a server whose vote can count.
        let may_begin = here.is_voting() || self.early_ids || phase != Phase::Idle;
        if is_free && !link.acquired && may_begin && self.may_arrive(state, attempt) {
            steps.push(Step::Acquire { attempt, server });
        }
        let is_alone = self.is(Mutant::RaiseFirst) || self.is(Mutant::ProvenElsewhere);
        let is_in_order = link.is_provable || is_alone && !link.acquired;
        if phase == Phase::Asking && !link.is_proven && is_in_order && here.is_voting() {
            steps.push(Step::Prove { attempt, server });
        }
        if link.extend == Extend::Sent && here.is_voting() {
            if is_ours {
                steps.push(Step::Extend { attempt, server });
            } else if is_free && self.repairs && phase == Phase::Holding {
                steps.push(Step::Miss { attempt, server });
            }
        }
        if link.extend == Extend::Sent && !here.is_voting() && self.reclaims && (is_free || is_ours)
        {
            steps.push(Step::Reclaim { attempt, server });
        }
        if is_free && link.repair.is_some() {
            steps.push(Step::Repair { attempt, server });
        }
        if link.release && is_ours {
            steps.push(Step::Release { attempt, server });
        }
    }

    /// The validity of a lease, by the clock of the client.
    fn validity(&self) -> u8 {
        let margin = self.gain + self.miss;
        self.ttl - if self.is(Mutant::HalfMargin) { margin / 2 } else { margin }
    }

    /// The quarantine after a data loss, by the clock of the server.
    fn quarantine(&self) -> u8 {
        match self.mutant {
            Some(Mutant::NoQuarantine | Mutant::NoInfo) => 0,
            Some(Mutant::ShortQuarantine) => self.ttl - 1,
            _ => self.ttl,
        }
    }

    fn passing_of_time(&self, state: &State, steps: &mut Vec<Step>) {
        let may_miss = set_of(self.clients.attempts(), |attempt| {
            let attempt = &state.attempts[attempt];
            attempt.phase.is_under_way() && attempt.lease.missed < self.miss
        });
        let missed = (0..=Set::MAX).filter(|missed| missed & !may_miss == 0);
        steps.extend(missed.map(|missed| Step::Tick { missed }));
        for (server, here) in state.servers.iter().enumerate() {
            if here.may_gain(self.gain) {
                steps.push(Step::Gain { server });
            }
            if state.crashes < self.crashes {
                steps.push(Step::Crash { server });
            }
        }
    }

    fn tick(&self, state: &mut State, missed: Set) {
        for server in &mut state.servers {
            server.tick();
        }
        for index in 0..self.clients.attempts() {
            let attempt = &mut state.attempts[index];
            if !attempt.phase.is_under_way() {
                continue;
            }
            let is_missed = contains(missed, index);
            attempt.lease.tick(is_missed);
            if let Some(extension) = &mut attempt.extension {
                extension.tick(is_missed);
            }
            if attempt.lease.elapsed >= self.validity() {
                end(state, index);
            }
        }
    }

    fn may_arrive(&self, state: &State, attempt: usize) -> bool {
        if state.attempts[attempt].phase != Phase::Idle {
            return true;
        }
        match (self.clients.before(attempt), self.clients.equivalent(attempt)) {
            (Some(before), _) => state.attempts[before].phase == Phase::Ended,
            (None, Some(equivalent)) => state.attempts[equivalent].phase != Phase::Idle,
            (None, None) => true,
        }
    }

    /// Whether the key has the token of `attempt`.
    fn is_holder(&self, holder: Option<u8>, attempt: usize) -> bool {
        let Some(holder) = holder.map(usize::from) else { return false };
        match self.mutant {
            Some(Mutant::ReusedToken) => {
                self.clients.client_of(holder) == self.clients.client_of(attempt)
            }
            _ => holder == attempt,
        }
    }

    fn crash(&self, state: &mut State, server: usize) {
        state.crashes += 1;
        let here = &mut state.servers[server];
        here.delete();
        here.quarantine = Timer::new(self.quarantine());
        // A raise fails under an outdated id. A copy has the same id.
        for link in &mut here.links {
            link.is_provable &= self.is(Mutant::NoInfo);
        }
    }

    fn acquire(&self, state: &mut State, attempt: usize, server: usize) {
        let here = &mut state.servers[server];
        here.put(attempt, self.ttl);
        let is_proven = here.is_voting() && self.crashes == 0 || self.is(Mutant::CountedAtZero);
        let is_provable = here.is_voting() || self.early_ids;
        let link = &mut here.links[attempt];
        link.acquired = true;
        link.is_provable = is_provable;
        link.is_proven |= is_proven;
        let mine = &mut state.attempts[attempt];
        if mine.phase == Phase::Idle {
            mine.phase = Phase::Asking;
        }
        self.count(state, attempt);
    }

    /// An attempt holds the lock once a majority of its votes count.
    fn count(&self, state: &mut State, attempt: usize) {
        let votes = match self.mutant {
            Some(Mutant::ProvenElsewhere) => {
                let acquired = state.servers_where(attempt, |link| link.acquired);
                let proven = state.servers_where(attempt, |link| link.is_proven);
                if proven.count_ones() >= QUORUM { acquired } else { 0 }
            }
            _ => state.servers_where(attempt, |link| link.acquired && link.is_proven),
        };
        let mine = &mut state.attempts[attempt];
        if mine.phase == Phase::Asking && votes.count_ones() >= QUORUM {
            mine.phase = Phase::Holding;
            if self.is(Mutant::LeaseFromItsEnd) {
                mine.lease = Stopwatch::default();
            }
            if self.reclaims {
                state.confirm(attempt, votes);
            }
        }
    }

    fn count_extension(&self, state: &mut State, attempt: usize) {
        let done = state.servers_where(attempt, |link| link.extend == Extend::Done);
        let mine = &mut state.attempts[attempt];
        if mine.phase == Phase::Holding
            && done.count_ones() >= QUORUM
            && let Some(extension) = mine.extension.take()
        {
            mine.lease = match self.mutant {
                Some(Mutant::ExtensionFromItsEnd) => Stopwatch::default(),
                _ => extension,
            };
            if self.reclaims {
                state.confirm(attempt, done);
            }
        }
    }
}

/// The client stops relying on the lock, and releases it on all servers.
fn end(state: &mut State, attempt: usize) {
    let extensions = state.attempts[attempt].extensions;
    state.attempts[attempt] =
        state::Attempt { phase: Phase::Ended, extensions, ..state::Attempt::default() };
    for server in &mut state.servers {
        server.links[attempt].release = true;
    }
}
