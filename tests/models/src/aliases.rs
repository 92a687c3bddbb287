//! A model of a lock with an alias, beside a lock of only one of its two keys.
//!
//! Each command for a key reaches each server at its own time, or never, because the two keys may
//! use different connections. No key expires, and no server loses its data. A lock with an alias
//! treats each of its keys as the other models do.

use std::fmt;

use super::mutant::Mutant;
use super::search::Protocol;

const KEY: usize = 0;
const ALIAS: usize = 1;

/// The client that locks both keys. The other one is its rival.
const NAMED: usize = 0;

/// The protocol, and the limits of the search.
#[derive(Clone, Debug)]
pub struct Aliases {
    /// The number of servers: up to 3.
    pub servers: usize,
    /// Whether the rival locks the alias, as a layer does, or the key, as version 0.3.0 does.
    pub rival_locks_alias: bool,
    /// Whether the key and its alias have the same fencing counter.
    pub shares_counter: bool,
    /// The deliberate mistake, if any.
    pub mutant: Option<Mutant>,
}

/// Everything that affects the next steps.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    servers: [Server; 3],
    last_proposal: u8,
    /// The token of the last lock that was held.
    last_token: u8,
    is_token_stale: bool,
    phases: [Phase; 2],
    proposals: [u8; 2],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Server {
    holders: [Option<usize>; 2],
    counters: [u8; 2],
    /// The last command of each client for each key.
    commands: [[Command; 2]; 2],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Command {
    #[default]
    None,
    Sent,
    NotRaised,
    Raised,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    Due,
    Acquiring,
    Raising,
    Holding,
    Ended,
}

/// A step of the model. The first number is a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A client sends its acquisition.
    Acquire(usize),
    /// The command of a client reaches a server, for a key.
    Arrive(usize, usize, usize),
    /// A client proposes a larger token wherever it has a key.
    Raise(usize),
    /// A client has its lock and its token.
    Hold(usize),
    /// A client releases its keys.
    Release(usize),
}

impl Aliases {
    fn keys_of(&self, client: usize) -> &'static [usize] {
        match client {
            NAMED if self.mutant == Some(Mutant::AliasLeftOut) => &[KEY],
            NAMED => &[KEY, ALIAS],
            _ if self.rival_locks_alias => &[ALIAS],
            _ => &[KEY],
        }
    }

    /// Whether `agrees` is true for each key of the client on a majority of the servers.
    fn has_majorities(
        &self,
        state: &State,
        client: usize,
        agrees: impl Fn(&Server, usize) -> bool,
    ) -> bool {
        let servers = &state.servers[..self.servers];
        let votes = |key: &usize| servers.iter().filter(|server| agrees(server, *key)).count();
        let keys = self.keys_of(client);
        if self.mutant == Some(Mutant::AliasVotesPooled) {
            return 2 * keys.iter().map(votes).sum::<usize>() >= keys.len() * self.servers;
        }
        keys.iter().all(|key| 2 * votes(key) > self.servers)
    }

    /// Whether the answer of a server for a key counts for the token of the client.
    fn counts(&self, server: &Server, key: usize, client: usize, phase: Phase) -> bool {
        let commands = server.commands[client];
        let had_both_keys =
            phase == Phase::Raising || self.mutant == Some(Mutant::SharedCounterCountsEarly);
        let is_raised_by_twin =
            self.shares_counter && had_both_keys && commands[1 - key] == Command::Raised;
        let is_excused = self.mutant == Some(Mutant::AliasCounterIgnored) && client == NAMED;
        match commands[key] {
            Command::Raised => true,
            Command::NotRaised => is_raised_by_twin || (is_excused && key == ALIAS),
            Command::None | Command::Sent => false,
        }
    }
}

impl Protocol for Aliases {
    type State = State;
    type Step = Step;

    fn begin(&self) -> State {
        State::default()
    }

    fn steps(&self, state: &State, steps: &mut Vec<Step>) {
        for (client, phase) in state.phases.into_iter().enumerate() {
            for (number, server) in state.servers.iter().enumerate() {
                let sent = (0..2).filter(|key| server.commands[client][*key] == Command::Sent);
                steps.extend(sent.map(|key| Step::Arrive(client, number, key)));
            }
            let is_ours = |server: &Server, key: usize| server.holders[key] == Some(client);
            let counts = |server: &Server, key: usize| self.counts(server, key, client, phase);
            match phase {
                Phase::Due => steps.push(Step::Acquire(client)),
                Phase::Acquiring | Phase::Raising if self.has_majorities(state, client, counts) => {
                    steps.push(Step::Hold(client));
                }
                Phase::Acquiring if self.has_majorities(state, client, is_ours) => {
                    steps.push(Step::Raise(client));
                }
                Phase::Holding => steps.push(Step::Release(client)),
                Phase::Acquiring | Phase::Raising | Phase::Ended => {}
            }
        }
    }

    fn take(&self, state: &State, step: &Step) -> State {
        let mut state = state.clone();
        match *step {
            Step::Acquire(client) | Step::Raise(client) => {
                let is_raise = *step == Step::Raise(client);
                state.phases[client] = if is_raise { Phase::Raising } else { Phase::Acquiring };
                state.last_proposal += 1;
                state.proposals[client] = state.last_proposal;
                for server in &mut state.servers[..self.servers] {
                    for &key in self.keys_of(client) {
                        let is_asked = !is_raise || server.holders[key] == Some(client);
                        server.commands[client][key] =
                            if is_asked { Command::Sent } else { Command::None };
                    }
                }
            }
            Step::Arrive(client, server, key) => {
                let server = &mut state.servers[server];
                let counter = &mut server.counters[if self.shares_counter { KEY } else { key }];
                let is_raised = state.proposals[client] > *counter;
                *counter = state.proposals[client].max(*counter);
                let holder = *server.holders[key].get_or_insert(client);
                server.commands[client][key] = match (holder == client, is_raised) {
                    (true, true) => Command::Raised,
                    (true, false) => Command::NotRaised,
                    (false, _) => Command::None,
                };
            }
            Step::Hold(client) => {
                state.phases[client] = Phase::Holding;
                state.is_token_stale = state.proposals[client] <= state.last_token;
                state.last_token = state.proposals[client];
            }
            Step::Release(client) => {
                state.phases[client] = Phase::Ended;
                for server in &mut state.servers {
                    server.holders = server.holders.map(|held| held.filter(|by| *by != client));
                    server.commands[client] = [Command::None; 2];
                }
            }
        }
        state
    }

    fn sort(&self, mut state: State) -> State {
        state.servers[..self.servers].sort_unstable();
        state
    }

    fn fault(&self, state: &State) -> Option<&'static str> {
        if state.phases == [Phase::Holding; 2] {
            return Some("two clients hold the name");
        }
        state.is_token_stale.then_some("a later lock has no larger token")
    }

    /// Both clients have had the lock.
    fn is_witness(&self, state: &State) -> bool {
        state.phases == [Phase::Ended; 2]
    }

    fn describe(&self, before: &State, step: &Step) -> String {
        let name = |client: usize| ["the lock with the alias", "its rival"][client];
        match *step {
            Step::Acquire(client) => format!("{} asks the servers", name(client)),
            Step::Arrive(client, server, key) => {
                format!(
                    "{} reaches server {server} for the {}",
                    name(client),
                    ["key", "alias"][key]
                )
            }
            Step::Raise(client) => format!("{} proposes a larger token", name(client)),
            Step::Hold(client) => {
                format!("{} HOLDS the name with token {}", name(client), before.proposals[client])
            }
            Step::Release(client) => format!("{} releases its keys", name(client)),
        }
    }
}

impl fmt::Display for Aliases {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rival = if self.rival_locks_alias { "alias" } else { "key" };
        let counters = if self.shares_counter { "one counter" } else { "two counters" };
        write!(f, "of {}, rival on the {rival}, {counters}", self.servers)
    }
}
