//! A model of a job whose `min_hold` is longer than `max_ttl`, on three servers.
//!
//! The job never has two valid leases at once. It runs twice within its hold only if a server has
//! lost its data. Each command reaches some of the servers at once, and the others never. A process
//! that is killed takes no further step.

use std::fmt;

use super::mutant::Mutant;
use super::search::Protocol;

/// The time to live of a lease, which is also `max_ttl`, and the hold, in ticks.
const TTL: u8 = 2;
const HOLD: u8 = 5;

/// The most losses of data.
const LOSSES: u8 = 2;

/// Each majority of the servers, a bit for each server.
const MAJORITIES: [u8; 4] = [0b011, 0b101, 0b110, 0b111];

/// The protocol, and the limits of the search.
#[derive(Clone, Debug)]
pub struct Holds {
    /// The deliberate mistake, if any.
    pub mutant: Option<Mutant>,
}

/// Everything that affects the next steps. All times are the ticks that are left.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    servers: [Server; 3],
    jobs: [Job; 2],
    losses: u8,
    is_repeated: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Server {
    /// The job that has the key, and its time to live.
    key: Option<(usize, u8)>,
    quarantine: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Job {
    phase: Phase,
    lease: u8,
    /// It counts from the acquisition.
    hold: u8,
    /// The servers that have confirmed the hold.
    stored: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    Due,
    Locked,
    Working,
    Ended,
}

/// A step of the model. The numbers are a job, and the servers that its command reaches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A tick of time.
    Tick,
    /// This server loses its data, and its quarantine begins.
    Lose(usize),
    /// A job acquires the lock.
    Lock(usize, u8),
    /// A job gives its key the hold as its time to live.
    Store(usize, u8),
    /// A job begins its work.
    Begin(usize),
    /// A job extends its lease.
    Renew(usize, u8),
    /// A job ends, and gives its key the rest of the hold.
    End(usize, u8),
}

impl State {
    /// The servers for which `test` is true.
    fn servers(&self, test: impl Fn(&Server) -> bool) -> u8 {
        (0..3).filter(|at| test(&self.servers[*at])).map(|at| 1 << at).sum()
    }

    /// Changes the time to live on those of the `servers` that have the key of the job.
    fn expire(&mut self, job: usize, servers: u8, ttl: impl Fn(u8) -> u8) {
        for (at, server) in self.servers.iter_mut().enumerate() {
            if let Some((_, left)) = server.key.filter(|key| key.0 == job && servers >> at & 1 == 1)
            {
                server.key = Some((job, ttl(left))).filter(|key| key.1 > 0);
            }
        }
    }
}

impl Protocol for Holds {
    type State = State;
    type Step = Step;

    fn begin(&self) -> State {
        State::default()
    }

    fn steps(&self, state: &State, steps: &mut Vec<Step>) {
        steps.push(Step::Tick);
        if state.losses < LOSSES {
            steps.extend((0..3).map(Step::Lose));
        }
        let majorities_of = |servers: u8| MAJORITIES.into_iter().filter(move |m| m & !servers == 0);
        let free = state.servers(|server| server.key.is_none() && server.quarantine == 0);
        for (at, job) in state.jobs.iter().enumerate() {
            let ours = state.servers(|server| server.key.is_some_and(|key| key.0 == at));
            match job.phase {
                Phase::Due => steps.extend(majorities_of(free).map(|to| Step::Lock(at, to))),
                Phase::Locked if job.lease > 0 => {
                    steps.extend(majorities_of(ours).map(|to| Step::Renew(at, to)));
                    let each = [1, 2, 4].into_iter().filter(|server| ours & server != 0);
                    steps.extend(each.map(|to| Step::Store(at, to)));
                    if job.stored.count_ones() >= 2 || self.mutant == Some(Mutant::HoldAtRelease) {
                        steps.push(Step::Begin(at));
                    }
                }
                Phase::Working => {
                    let renewals = majorities_of(ours).filter(|_| job.lease > 0);
                    steps.extend(renewals.map(|to| Step::Renew(at, to)));
                    steps.extend((0..8).map(|to| Step::End(at, to)));
                }
                Phase::Locked | Phase::Ended => {}
            }
        }
    }

    fn take(&self, state: &State, step: &Step) -> State {
        let mut state = state.clone();
        match *step {
            Step::Tick => {
                for server in &mut state.servers {
                    server.quarantine = server.quarantine.saturating_sub(1);
                    server.key =
                        server.key.map(|(job, left)| (job, left - 1)).filter(|key| key.1 > 0);
                }
                for job in &mut state.jobs {
                    job.lease = job.lease.saturating_sub(1);
                    job.hold = job.hold.saturating_sub(1);
                }
            }
            Step::Lose(server) => {
                state.servers[server] = Server { key: None, quarantine: TTL };
                state.losses += 1;
            }
            Step::Lock(job, to) => {
                for at in (0..3).filter(|at| to >> at & 1 == 1) {
                    state.servers[at].key = Some((job, TTL));
                }
                state.jobs[job] = Job { phase: Phase::Locked, lease: TTL, hold: HOLD, stored: 0 };
            }
            Step::Store(job, to) => {
                state.expire(job, to, |_| HOLD);
                state.jobs[job].stored |= to;
            }
            Step::Begin(job) => {
                let other = state.jobs[1 - job];
                state.is_repeated =
                    matches!(other.phase, Phase::Working | Phase::Ended) && other.hold > 0;
                state.jobs[job] = Job { phase: Phase::Working, stored: 0, ..state.jobs[job] };
            }
            Step::Renew(job, to) => {
                let ttl = if self.mutant == Some(Mutant::HoldIsLease) { HOLD } else { TTL };
                let shortens = self.mutant == Some(Mutant::RenewalShortensHold);
                state.expire(job, to, |left| if shortens { ttl } else { left.max(ttl) });
                state.jobs[job].lease = ttl;
            }
            Step::End(job, to) => {
                let rest = state.jobs[job].hold;
                state.expire(job, to, |_| rest);
                state.jobs[job].phase = Phase::Ended;
                state.jobs[job].lease = 0;
            }
        }
        state
    }

    fn fault(&self, state: &State) -> Option<&'static str> {
        if state.jobs.iter().all(|job| job.lease > 0) {
            return Some("two jobs hold the lock");
        }
        (state.is_repeated && state.losses == 0).then_some("the job runs twice within its hold")
    }

    /// The job runs again after the servers have forgotten its hold.
    fn is_witness(&self, state: &State) -> bool {
        state.is_repeated
    }

    fn describe(&self, _before: &State, step: &Step) -> String {
        let name = |job: usize| ["A", "B"][job];
        match *step {
            Step::Tick => "a tick passes".into(),
            Step::Lose(server) => format!("server {server} loses its data"),
            Step::Lock(job, to) => format!("job {} HOLDS the lock on {to:03b}", name(job)),
            Step::Store(job, to) => format!("job {} stores its hold on {to:03b}", name(job)),
            Step::Begin(job) => format!("job {} BEGINS its work", name(job)),
            Step::Renew(job, to) => format!("job {} renews its lease on {to:03b}", name(job)),
            Step::End(job, to) => format!("job {} ends, and tells {to:03b}", name(job)),
        }
    }
}

impl fmt::Display for Holds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "of 3, max_ttl {TTL}, hold {HOLD}, losses {LOSSES}")
    }
}
