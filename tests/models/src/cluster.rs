//! A model of a Redis Cluster that is one lock server: two nodes, of which one owns the slot of the
//! locks.
//!
//! A node can take the slot over without the locks, while the previous owner still accepts writes.
//! Three rules keep a lock exclusive:
//!
//! 1. A process uses a connection only for `LEAVING` ticks after a majority of the primaries named
//!    its node as the owner, and a quarantine is longer by that time (M62).
//! 2. The record has the config epoch of the owner, and another epoch begins a quarantine. A node
//!    that gets the slot back has its old record, and nothing else shows that it lacks locks (M63).
//! 3. A node that has never granted a lock waits for a whole quarantine too, because another node
//!    had the slot (M64).
//!
//! The epoch also grows when the owner imports another slot, and it can be reset. Two rules keep
//! the cost of that low:
//!
//! 4. A holder renews its lock during a quarantine: after `LEAVING` ticks, or at once if its lease
//!    lasts for that time anyway (M74). That the node still has the key is no reason to renew at
//!    once (M75).
//! 5. A connection whose epoch is smaller than that of the record begins no quarantine, except with
//!    its handshake (M76).
//!
//! While the slot migrates, the source answers a new key with `ASK`. A process must not follow that
//! answer (M65).
//!
//! The majority of the primaries is one value here. So the model has no partition in which each
//! side has a majority. A migration is given up only before a key has moved.

use std::fmt;

use super::mutant::Mutant;
use super::search::Protocol;

/// The time to live of a lock, in ticks.
const TTL: u8 = 3;

/// The ticks for which a process uses a connection after the primaries confirmed the owner.
const LEAVING: u8 = 2;

/// The most changes of the owner or of its epoch.
const CHANGES: u8 = 2;

/// The process that renews its lock.
const RENEWER: usize = 0;

/// The protocol, and the limits of the search.
#[derive(Clone, Debug)]
pub struct Cluster {
    /// The deliberate mistake, if any.
    pub mutant: Option<Mutant>,
    /// One process renews its lock, and the owner may import other slots. Otherwise epochs may be
    /// reset.
    pub renews: bool,
}

/// Everything that affects the next steps.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    /// The node that a majority of the primaries names as the owner of the slot.
    owner: usize,
    /// The config epoch of the owner. It begins at 1, and is 0 after a reset.
    epoch: u8,
    changes: u8,
    /// Whether the slot migrates from the owner to the other node.
    is_migrating: bool,
    nodes: [Node; 2],
    processes: [Process; 2],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Node {
    /// It takes itself for the owner, and accepts writes.
    serves: bool,
    /// It has the canary that processes leave before they lock a key.
    has_canary: bool,
    /// The rest of the life of the key.
    key: u8,
    /// The key has the token of [`RENEWER`].
    is_renewable: bool,
    /// `None` also for the record of another node, which the replication id gives away.
    record: Option<Record>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Record {
    epoch: u8,
    /// The rest of the quarantine.
    left: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Process {
    connection: Option<Connection>,
    /// The rest of its lease.
    lease: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Connection {
    node: usize,
    epoch: u8,
    /// The ticks until it ends without another confirmation.
    left: u8,
    /// It has read the state of the node.
    has_shaken_hands: bool,
}

/// A step of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A tick of time.
    Tick,
    /// The other node takes the slot over, with the data that it has.
    TakeOver,
    /// The same, as the last change, and with an epoch that is smaller than all earlier ones.
    TakeOverAfterReset,
    /// The owner imports another slot, which raises its epoch.
    Import,
    /// The previous owner learns of the new one.
    StepDown,
    /// The previous owner copies the data of the new one.
    Copy,
    /// The slot begins to migrate.
    BeginMigration,
    /// The keys and the slot move to the other node.
    EndMigration,
    /// The migration is given up before a key has moved.
    GiveUpMigration,
    /// This process asks the primaries, and connects to the owner or keeps its connection to it.
    Ask(usize),
    /// This process reads the state of its node, which may begin a quarantine.
    Read(usize),
    /// This process acquires the lock.
    Lock(usize),
    /// The holder extends its key, or sets it again in a quarantine.
    Renew,
}

impl Cluster {
    fn is(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    /// Whether the record describes the data of the owner with this epoch.
    fn fits(&self, record: Record, epoch: u8) -> bool {
        record.epoch == epoch
            || self.is(Mutant::ConfigEpochIgnored)
            || self.is(Mutant::SmallerEpochIgnored) && epoch < record.epoch
    }

    /// Whether the node of this connection renews the lease of [`RENEWER`].
    fn renews_lease(&self, state: &State, connection: Connection) -> bool {
        let node = state.nodes[connection.node];
        let lease = state.processes[RENEWER].lease;
        let record = node.record.filter(|record| self.fits(*record, connection.epoch));
        let Some(record) = record.filter(|_| lease > 0) else { return false };
        if record.left == 0 {
            return node.is_renewable;
        }
        let is_free = node.key == 0 && !(state.is_migrating && connection.node == state.owner);
        let may_hurry = lease >= LEAVING
            || self.is(Mutant::ShortLeaseReclaimed)
            || self.is(Mutant::ReclaimedByItsKey) && node.is_renewable;
        (is_free || node.is_renewable) && (record.left <= TTL || may_hurry)
    }

    /// The node on which a request over this connection sets the key, if the request is granted.
    fn granting_node(&self, state: &State, connection: Connection) -> Option<usize> {
        let Node { key, record, .. } = state.nodes[connection.node];
        record.filter(|record| record.left == 0 && self.fits(*record, connection.epoch))?;
        let target = 1 - connection.node;
        if key > 0 {
            None
        } else if state.is_migrating && connection.node == state.owner {
            (self.is(Mutant::Asking) && state.nodes[target].key == 0).then_some(target)
        } else {
            Some(connection.node)
        }
    }
}

impl Protocol for Cluster {
    type State = State;
    type Step = Step;

    fn begin(&self) -> State {
        let record = Some(Record { epoch: 1, left: 0 });
        State {
            owner: 0,
            epoch: 1,
            changes: 0,
            is_migrating: false,
            nodes: [
                Node { serves: true, has_canary: true, record, ..Node::default() },
                Node::default(),
            ],
            processes: [Process::default(); 2],
        }
    }

    fn steps(&self, state: &State, steps: &mut Vec<Step>) {
        steps.push(Step::Tick);
        let other = state.nodes[1 - state.owner];
        if state.is_migrating {
            steps.extend([Step::EndMigration, Step::GiveUpMigration]);
        } else {
            steps.push(if other.serves { Step::StepDown } else { Step::Copy });
            if state.changes < CHANGES {
                steps.push(Step::TakeOver);
                if self.renews {
                    steps.push(Step::Import);
                } else if state.changes + 1 == CHANGES {
                    steps.push(Step::TakeOverAfterReset);
                }
                steps.extend((!other.serves).then_some(Step::BeginMigration));
            }
        }
        for (index, process) in state.processes.iter().enumerate() {
            steps.push(Step::Ask(index));
            if let Some(connection) = process.connection
                && state.nodes[connection.node].serves
            {
                steps.push(Step::Read(index));
                if connection.has_shaken_hands {
                    steps.extend(self.granting_node(state, connection).map(|_| Step::Lock(index)));
                    if self.renews && index == RENEWER && self.renews_lease(state, connection) {
                        steps.push(Step::Renew);
                    }
                }
            }
        }
    }

    fn take(&self, state: &State, step: &Step) -> State {
        let mut next = state.clone();
        let owner = state.owner;
        let other = 1 - state.owner;
        match *step {
            Step::Tick => {
                for node in &mut next.nodes {
                    node.key = node.key.saturating_sub(1);
                    node.is_renewable &= node.key > 0;
                    if let Some(record) = &mut node.record {
                        record.left = record.left.saturating_sub(1);
                    }
                }
                let passed = u8::from(!self.is(Mutant::OwnerUnconfirmed));
                for process in &mut next.processes {
                    process.lease = process.lease.saturating_sub(1);
                    let older = |one: Connection| Connection { left: one.left - passed, ..one };
                    process.connection = process.connection.map(older).filter(|one| one.left > 0);
                }
            }
            Step::TakeOver | Step::TakeOverAfterReset => {
                let epoch = if *step == Step::TakeOver { state.epoch + 1 } else { 0 };
                next.owner = other;
                next.epoch = epoch;
                next.changes = state.changes + 1;
                next.nodes[other].serves = true;
            }
            Step::Import => {
                next.epoch = state.epoch + 1;
                next.changes = state.changes + 1;
            }
            Step::StepDown => next.nodes[other].serves = false,
            Step::Copy => {
                let Node { key, is_renewable, .. } = state.nodes[owner];
                next.nodes[other] = Node { key, is_renewable, record: None, ..state.nodes[other] };
            }
            Step::BeginMigration => next.is_migrating = true,
            Step::GiveUpMigration => next.is_migrating = false,
            Step::EndMigration => {
                next.owner = other;
                next.epoch = state.epoch + 1;
                next.is_migrating = false;
                next.changes += 1;
                let [source, target] = [owner, other].map(|node| state.nodes[node]);
                let key = source.key.max(target.key);
                let is_renewable = if source.key > 0 { source } else { target }.is_renewable;
                next.nodes[other] =
                    Node { serves: true, key, is_renewable, record: None, ..target };
                next.nodes[owner] = Node { has_canary: source.has_canary, ..Node::default() };
            }
            Step::Ask(process) => {
                let node = owner;
                let epoch = state.epoch;
                let is_kept = |one: Connection| one.epoch == epoch && one.has_shaken_hands;
                let has_shaken_hands = state.processes[process].connection.is_some_and(is_kept);
                let connection = Connection { node, epoch, left: LEAVING, has_shaken_hands };
                next.processes[process].connection = Some(connection);
            }
            Step::Read(process) => {
                let connection @ Connection { node, epoch, .. } = state.connection(process);
                let node = &mut next.nodes[node];
                let is_outdated = connection.has_shaken_hands
                    && node.record.is_some_and(|record| epoch < record.epoch);
                next.processes[process].connection =
                    (!is_outdated).then_some(Connection { has_shaken_hands: true, ..connection });
                if !is_outdated && !node.record.is_some_and(|record| self.fits(record, epoch)) {
                    let is_dated = self.is(Mutant::NewOwnerDated) && !node.has_canary;
                    let left = if is_dated { 0 } else { TTL + LEAVING };
                    node.record = Some(Record { epoch, left });
                }
                node.has_canary = true;
            }
            Step::Lock(process) => {
                let node = self.granting_node(state, state.connection(process));
                let node = &mut next.nodes[node.expect("the step is possible")];
                node.key = TTL;
                node.is_renewable = self.renews && process == RENEWER;
                next.processes[process].lease = TTL;
            }
            Step::Renew => {
                let node = &mut next.nodes[state.connection(RENEWER).node];
                node.key = TTL;
                node.is_renewable = true;
                next.processes[RENEWER].lease = TTL;
            }
        }
        next
    }

    fn fault(&self, state: &State) -> Option<&'static str> {
        let all_hold = state.processes.iter().all(|process| process.lease > 0);
        all_hold.then_some("two processes hold the lock")
    }

    /// The first owner has got the slot back and granted a lock, while the second one still accepts
    /// writes. With renewals: the holder has renewed its lock after two imports, although the
    /// second quarantine has only just begun.
    fn is_witness(&self, state: &State) -> bool {
        let [first, second] = state.nodes;
        let has_record = |left| first.record == Some(Record { epoch: 1 + CHANGES, left });
        if self.renews {
            has_record(TTL + LEAVING - 1) && first.key == TTL && !second.has_canary
        } else {
            has_record(0) && first.key > 0 && second.serves
        }
    }

    fn describe(&self, before: &State, step: &Step) -> String {
        let owner = before.owner;
        let other = 1 - before.owner;
        let name = |process: usize| ["A", "B"][process];
        match *step {
            Step::Tick => "a tick passes".into(),
            Step::TakeOver => format!("node {other} takes the slot over"),
            Step::TakeOverAfterReset => {
                format!("node {other} takes the slot over, with a smaller epoch")
            }
            Step::Import => format!("node {owner} imports another slot"),
            Step::Renew => {
                format!(
                    "{} renews its lock on node {}",
                    name(RENEWER),
                    before.connection(RENEWER).node
                )
            }
            Step::StepDown => format!("node {other} learns that it has lost the slot"),
            Step::Copy => format!("node {other} copies the data of node {owner}"),
            Step::BeginMigration => format!("the slot begins to migrate to node {other}"),
            Step::EndMigration => format!("the keys and the slot move to node {other}"),
            Step::GiveUpMigration => "the migration is given up".into(),
            Step::Ask(process) => format!("the primaries name node {owner} to {}", name(process)),
            Step::Read(process) => {
                let node = before.connection(process).node;
                format!("{} reads the state of node {node}", name(process))
            }
            Step::Lock(process) => {
                let node = self.granting_node(before, before.connection(process));
                format!("{} HOLDS the lock on node {}", name(process), node.unwrap_or_default())
            }
        }
    }
}

impl State {
    fn connection(&self, process: usize) -> Connection {
        self.processes[process].connection.expect("the step needs a connection")
    }
}

impl fmt::Display for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let events = if self.renews { "renewals and imports" } else { "a reset of the epochs" };
        write!(f, "of 2 nodes, ttl {TTL}, leaving {LEAVING}, changes {CHANGES}, {events}")
    }
}
