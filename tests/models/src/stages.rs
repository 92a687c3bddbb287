//! A model of servers that lose their data while a key moves from one group to another.
//!
//! A server has a record of the configurations that it accepts, which is its *stage*
//! (`protocol/stage.rs`). It loses the record with its data. A process of any configuration may
//! then be the first to connect and write a new one. After the quarantine, a process opens the
//! server with the stage that the others show. A record from a snapshot has a stage that a process
//! could have written there, or is replaced by the first process, so it counts as lost too.
//!
//! Clients have one of the configurations of [`resharding`](super::resharding), lock the key again
//! and again, and extend their leases as often as possible. An acquisition is one step, because the
//! other models split it.

use std::fmt;

use redlock_core::internals::stage::{ReportedStage, Stage, stage_of_lost};

use super::mutant::Mutant;
use super::resharding::{Config, GROUPS, OLD};
use super::search::Protocol;

/// The time to live of a key, in ticks.
const TTL: u8 = 2;

/// The configuration of each client.
const CLIENTS: [Config; 3] = [Config::Previous, Config::Both, Config::Next];

/// The protocol, and the limits of the search.
#[derive(Clone, Debug)]
pub struct Stages {
    /// The number of servers in the old and in the new group.
    pub servers: [usize; 2],
    /// How often a server loses its data.
    pub losses: u8,
    /// The deliberate mistake, if any.
    pub mutant: Option<Mutant>,
}

/// Everything that affects the next steps.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    servers: Vec<Server>,
    /// The rest of the lease of each client. 0: it has no lock.
    leases: [u8; CLIENTS.len()],
    /// The time until the operator lets servers accept the next configuration. `None` until all
    /// servers refuse the previous one.
    waits: Option<u8>,
    losses: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Server {
    group: usize,
    /// `None`: no process has connected since the server lost its data.
    stage: Stage,
    /// `None`: the server votes.
    quarantine: Option<Quarantine>,
    /// The client that has the key.
    holder: Option<usize>,
    /// Whether the operator has made the server refuse the previous configuration. Only a mistake
    /// relies on it.
    is_told: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Quarantine {
    left: u8,
    /// Whether a process with both groups has connected since the loss.
    is_seen: bool,
    /// The stage of an opening on its way to the server.
    stage_at_end: Option<Stage>,
}

/// A step of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A tick of time.
    Tick,
    /// Servers set the key for a client.
    Lock {
        /// The client.
        client: usize,
        /// One bit for each server.
        servers: u16,
    },
    /// A client extends its lease.
    Extend {
        /// The client.
        client: usize,
    },
    /// A server loses its data.
    Lose {
        /// The server.
        server: usize,
    },
    /// A client connects to a server that lost its data.
    Connect {
        /// The client.
        client: usize,
        /// The server.
        server: usize,
    },
    /// A client with both groups reads the stages of all servers in the group of a server, to open
    /// that server.
    Read {
        /// The server.
        server: usize,
    },
    /// The opening arrives at the server.
    EndQuarantine {
        /// The server.
        server: usize,
    },
    /// A client with one group opens a server, which accepts that client then.
    EndQuarantineAlone {
        /// The client.
        client: usize,
        /// The server.
        server: usize,
    },
    /// The operator lets a server refuse the previous configuration.
    RefusePrevious {
        /// The server.
        server: usize,
    },
    /// The operator finds that all servers refuse the previous configuration, and begins to wait.
    Wait,
    /// The operator lets a server accept the next configuration.
    AcceptNext {
        /// The server.
        server: usize,
    },
}

impl Protocol for Stages {
    type State = State;
    type Step = Step;

    /// A process with both groups has connected to all servers. The new group never had the
    /// previous configuration.
    fn begin(&self) -> State {
        let server = |group| Server {
            group,
            stage: if group == OLD { Stage::Previous(0) } else { Stage::Both },
            quarantine: None,
            holder: None,
            is_told: false,
        };
        let servers = GROUPS.into_iter().flat_map(|group| vec![server(group); self.servers[group]]);
        State { servers: servers.collect(), leases: [0; 3], waits: None, losses: self.losses }
    }

    fn steps(&self, state: &State, steps: &mut Vec<Step>) {
        steps.push(Step::Tick);
        for client in 0..CLIENTS.len() {
            if state.leases[client] == 0 {
                let sets = 0..1_u16 << state.servers.len();
                let granting = sets.filter(|servers| self.may_lock(state, client, *servers));
                steps.extend(granting.map(|servers| Step::Lock { client, servers }));
            } else if state.leases[client] < TTL && self.may_extend(state, client) {
                steps.push(Step::Extend { client });
            }
        }
        for (server, here) in state.servers.iter().enumerate() {
            if state.losses > 0 && (here.quarantine.is_none() || here.stage != Stage::None) {
                steps.push(Step::Lose { server });
            }
            match here.quarantine {
                Some(quarantine) => self.steps_in_quarantine(state, server, quarantine, steps),
                None if matches!(here.stage, Stage::Previous(_)) => {
                    steps.push(Step::RefusePrevious { server });
                }
                None if here.stage == Stage::Both && state.waits == Some(0) => {
                    steps.push(Step::AcceptNext { server });
                }
                None => {}
            }
        }
        let refuses = |here: &Server| {
            let was_told = here.is_told && self.is(Mutant::ToldOnce);
            here.quarantine.is_none() && (was_told || !matches!(here.stage, Stage::Previous(_)))
        };
        if state.waits.is_none() && state.servers.iter().all(refuses) {
            steps.push(Step::Wait);
        }
    }

    fn take(&self, state: &State, step: &Step) -> State {
        let mut state = state.clone();
        match *step {
            Step::Tick => tick(&mut state),
            Step::Lock { client, servers } => {
                state.leases[client] = TTL;
                for (server, here) in state.servers.iter_mut().enumerate() {
                    if servers & 1 << server != 0 {
                        here.holder = Some(client);
                    }
                }
            }
            Step::Extend { client } => state.leases[client] = TTL,
            Step::Lose { server } => {
                let quarantine = Quarantine { left: TTL, is_seen: false, stage_at_end: None };
                let here = &mut state.servers[server];
                here.stage = Stage::None;
                here.quarantine = Some(quarantine);
                here.holder = None;
                state.losses -= 1;
            }
            Step::Connect { client, server } => {
                let is_seen = CLIENTS[client] == Config::Both;
                let here = &mut state.servers[server];
                if here.stage == Stage::None || is_seen && !self.is(Mutant::FirstRecordStays) {
                    here.stage = stage_of(client);
                }
                if let Some(quarantine) = &mut here.quarantine {
                    quarantine.is_seen |= is_seen;
                }
            }
            Step::Read { server } => {
                let stage_at_end = Some(self.stage_for(&state, server));
                if let Some(quarantine) = &mut state.servers[server].quarantine {
                    quarantine.stage_at_end = stage_at_end;
                }
            }
            Step::EndQuarantine { server } => {
                let here = &mut state.servers[server];
                let stage_at_end =
                    here.quarantine.take().and_then(|quarantine| quarantine.stage_at_end);
                here.stage =
                    stage_at_end.filter(|stage| *stage != Stage::None).unwrap_or(here.stage);
            }
            Step::EndQuarantineAlone { client, server } => {
                let here = &mut state.servers[server];
                here.stage = stage_of(client);
                here.quarantine = None;
            }
            Step::RefusePrevious { server } => {
                let here = &mut state.servers[server];
                here.stage = Stage::Both;
                here.is_told = self.is(Mutant::ToldOnce);
            }
            Step::Wait => {
                state.waits = Some(TTL);
                for here in &mut state.servers {
                    here.is_told = false;
                }
            }
            Step::AcceptNext { server } => state.servers[server].stage = Stage::Next,
        }
        state
    }

    fn sort(&self, mut state: State) -> State {
        state.servers.sort_unstable();
        state
    }

    fn fault(&self, state: &State) -> Option<&'static str> {
        let holding = state.leases.iter().filter(|lease| **lease > 0).count();
        (holding > 1).then_some("two clients hold the lock")
    }

    fn is_witness(&self, state: &State) -> bool {
        let all_vote = state.servers.iter().all(|here| here.quarantine.is_none());
        state.losses == 0 && all_vote && state.leases[CLIENTS.len() - 1] > 0
    }

    fn describe(&self, before: &State, step: &Step) -> String {
        let client = |client: usize| {
            let config = ["previous", "resharding", "next"][client];
            format!("client {} ({config})", client + 1)
        };
        let name = |server: usize| match server.checked_sub(self.servers[OLD]) {
            Some(server) => format!("new server {}", server + 1),
            None => format!("old server {}", server + 1),
        };
        let accepted = |stage: Stage| match stage {
            Stage::None => "any configuration",
            Stage::Previous(_) => "the previous configuration",
            Stage::Both => "only processes that reshard",
            Stage::Next => "the next configuration",
        };
        match *step {
            Step::Tick => "a tick passes".into(),
            Step::Lock { client: who, servers } => {
                let set = (0..before.servers.len()).filter(|server| servers & 1 << server != 0);
                let names: Vec<String> = set.map(name).collect();
                format!("{} HOLDS the lock on {}", client(who), names.join(" and "))
            }
            Step::Extend { client: who } => format!("{} extends its lease", client(who)),
            Step::Lose { server } => format!("{} loses its data", name(server)),
            Step::Connect { client: who, server } => {
                format!("{} connects to {}", client(who), name(server))
            }
            Step::Read { server } => {
                let stage = self.stage_for(before, server);
                format!(
                    "a supervisor reads that {} has to accept {}",
                    name(server),
                    accepted(stage)
                )
            }
            Step::EndQuarantine { server } => format!("{} opens", name(server)),
            Step::EndQuarantineAlone { client: who, server } => {
                let stage = accepted(stage_of(who));
                format!("{} opens {}, which accepts {stage}", client(who), name(server))
            }
            Step::RefusePrevious { server } => {
                format!("{} refuses the previous configuration", name(server))
            }
            Step::Wait => "the operator begins to wait for one time to live".into(),
            Step::AcceptNext { server } => {
                format!("{} accepts the next configuration", name(server))
            }
        }
    }
}

impl fmt::Display for Stages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [old, new] = self.servers;
        write!(f, "of {old}+{new}, ttl {TTL}, losses {}", self.losses)
    }
}

impl Stages {
    fn is(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    fn majority(&self, group: usize) -> usize {
        self.servers[group] / 2 + 1
    }

    /// Whether the client can acquire the lock with exactly these servers: a majority of each group
    /// that it asks.
    fn may_lock(&self, state: &State, client: usize, servers: u16) -> bool {
        let mut counts = [0; 2];
        for (server, here) in state.servers.iter().enumerate() {
            if servers & 1 << server != 0 {
                if here.holder.is_some() || !accepts(here, client) {
                    return false;
                }
                counts[here.group] += 1;
            }
        }
        let wanted = |group| if CLIENTS[client].asks(group) { self.majority(group) } else { 0 };
        counts == GROUPS.map(wanted)
    }

    fn may_extend(&self, state: &State, client: usize) -> bool {
        let mut asked = GROUPS.into_iter().filter(|group| CLIENTS[client].asks(*group));
        asked.all(|group| {
            let servers = state.servers.iter().filter(|here| here.group == group);
            let extending =
                servers.filter(|here| here.holder == Some(client) && accepts(here, client));
            extending.count() >= self.majority(group)
        })
    }

    fn steps_in_quarantine(
        &self,
        state: &State,
        server: usize,
        quarantine: Quarantine,
        steps: &mut Vec<Step>,
    ) {
        let here = state.servers[server];
        for (client, config) in CLIENTS.into_iter().enumerate().filter(|one| one.1.asks(here.group))
        {
            let is_first = here.stage == Stage::None;
            if is_first || config == Config::Both && !quarantine.is_seen {
                steps.push(Step::Connect { client, server });
            }
            let is_over = quarantine.left == 0;
            if is_over
                && config != Config::Both
                && self.may_end_quarantine(state, server, Some(client))
            {
                steps.push(Step::EndQuarantineAlone { client, server });
            }
        }
        if quarantine.left == 0
            && self.may_end_quarantine(state, server, None)
            && quarantine.stage_at_end != Some(self.stage_for(state, server))
        {
            steps.push(Step::Read { server });
        }
        if quarantine.stage_at_end.is_some() {
            steps.push(Step::EndQuarantine { server });
        }
    }

    /// Whether a majority of the group kept its data, or lost it and its quarantine is over. A
    /// `client` with one group needs a majority that kept its data and accepts the client.
    fn may_end_quarantine(&self, state: &State, server: usize, client: Option<usize>) -> bool {
        let group = state.servers[server].group;
        let is_seen = |here: &&Server| {
            here.group == group && client.is_none_or(|client| knows(here.stage, client))
        };
        let seen = || state.servers.iter().filter(is_seen);
        let kept = seen().filter(|here| here.quarantine.is_none()).count();
        let lost = seen().filter(|here| here.quarantine.is_some_and(|one| one.left == 0)).count();
        match client {
            Some(client) if self.is(Mutant::FirstRecordStays) => {
                knows(state.servers[server].stage, client) && kept.max(lost) >= self.majority(group)
            }
            Some(_) => kept >= self.majority(group),
            None => kept.max(lost) >= self.majority(group),
        }
    }

    /// The stage with which a process that has both groups opens a server.
    fn stage_for(&self, state: &State, server: usize) -> Stage {
        let group = state.servers[server].group;
        if self.is(Mutant::EarliestStage) && group == OLD {
            return Stage::Previous(0);
        }
        let (servers, others): (Vec<&Server>, Vec<&Server>) =
            state.servers.iter().partition(|here| here.group == group);
        let reports = servers.into_iter().map(|here| {
            Some(ReportedStage { stage: here.stage, is_kept: here.quarantine.is_none() })
        });
        let accepts_next = |here: &&&Server| here.quarantine.is_none() && here.stage == Stage::Next;
        let accepting = others.iter().filter(accepts_next).count();
        let others_accept_next = accepting > others.len() / 2;
        stage_of_lost(&reports.collect::<Vec<_>>(), others_accept_next)
    }
}

/// The stage of a server that a client has opened alone.
fn stage_of(client: usize) -> Stage {
    match CLIENTS[client] {
        Config::Previous => Stage::Previous(0),
        Config::Both => Stage::Both,
        Config::Next => Stage::Next,
    }
}

/// Whether a server with this stage accepts the configuration of a client.
fn knows(stage: Stage, client: usize) -> bool {
    match CLIENTS[client] {
        Config::Previous => matches!(stage, Stage::Previous(_)),
        Config::Both => true,
        Config::Next => stage == Stage::Next,
    }
}

/// Whether the vote of a server counts for a client.
fn accepts(server: &Server, client: usize) -> bool {
    server.quarantine.is_none() && knows(server.stage, client)
}

fn tick(state: &mut State) {
    for (client, lease) in state.leases.iter_mut().enumerate() {
        *lease = lease.saturating_sub(1);
        for here in &mut state.servers {
            if *lease == 0 && here.holder == Some(client) {
                here.holder = None;
            }
        }
    }
    for quarantine in state.servers.iter_mut().filter_map(|here| here.quarantine.as_mut()) {
        // A process with both groups connects before the quarantine is over.
        let least = u8::from(!quarantine.is_seen);
        quarantine.left = quarantine.left.saturating_sub(1).max(least);
    }
    state.waits = state.waits.map(|waits| waits.saturating_sub(1));
}
