//! Plans the faults of a run from a seed.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use super::Options;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// A server is killed and restarts immediately without its data. In a cluster, this is the
    /// owner of the slot.
    Kill,
    /// A server loses its data.
    Flush,
    /// A server is suspended for a while.
    Stop,
    /// A majority of the servers is suspended until held locks are lost, because none can be
    /// renewed.
    StopMajority,
    /// A client is suspended for a while.
    PauseClient,
    /// A client is killed and replaced.
    KillClient,
    /// The connections to a server break.
    Cut,
    /// The address of a server leads to another server as well for a while. A process that meets
    /// both in turn puts the older one into quarantine.
    OneName,
    /// Messages between clients and a server are delayed for a while, in one direction.
    Delay,
    /// Requests on open connections are held for a while, and arrive after requests on newer
    /// connections.
    Late,
    /// The replies of a server are lost for a while. The connections break afterwards.
    DropReply,
    /// A server is out of memory for a while.
    Oom,
    /// A server forgets its scripts.
    Scripts,
    /// A server closes all its connections.
    ClientKill,
    /// A server becomes the replica of another one, copies its data, and becomes independent again.
    Promote,
    /// The replica of a server is promoted. Later the server copies the data of that replica and
    /// becomes the primary again. Its process never ends. In a cluster, the server is promoted
    /// again before it has copied anything.
    Failback,
    /// An administrator renames or deletes the counters of a server, or its record.
    RenameCounters,
    /// All servers restart without their data, one after the other. Each one votes again for 2
    /// seconds before the next one restarts.
    Rolling,
    /// A server with an append-only file is killed, loses the end of the file, and restarts with
    /// the rest.
    Torn,
    /// The user of the clients may not run scripts on a server for a while.
    Acl,
    /// A server blocks all commands for a while.
    PauseAll,
    /// A server blocks write commands for a while.
    PauseWrites,
    /// All clients are replaced, one after the other, by clients with a new epoch.
    Epoch,
    /// A replica attaches to a server that is in use, or `redis-cli --rdb` copies its data. Nothing
    /// is lost, but the replication id changes.
    Backup,
    /// A server loses its data while it has locks, and again a little later. Holders renew their
    /// locks in between.
    FlushUnderWork,
    /// A server restarts while no client can reach it. It is reachable again after all earlier
    /// locks have ended.
    RestartUnnoticed,
    /// The address of a server leads to another one, which starts after the first one has stopped,
    /// and back.
    MovedName,
    /// The wall clock of a server is wrong by seconds for a while. This kind is off by default,
    /// because locks tolerate it only with `max_clock_skew`.
    Clock,
    /// A cache fills a server until it evicts locks, under `volatile-lru` or `allkeys-lru`. With
    /// this kind, all servers have a memory limit and an eviction policy from their start.
    Evict,
    /// With `--cluster`: the owner of the slot dies, and a replica that lacks the latest locks is
    /// elected.
    Crash,
    /// With `--cluster`: a planned failover, by `CLUSTER FAILOVER`.
    Failover,
    /// With `--cluster`: the owner is cut off together with half of the clients, and its replica
    /// takes over without an election.
    Takeover,
    /// With `--cluster`: the slot moves to another primary, key by key.
    Migrate,
    /// With `--cluster`: a node comes back at another IP address, without its data. At least half
    /// of the time it is the owner of the slot.
    NewAddress,
}

impl Kind {
    /// Whether one server loses its locks. A server whose clock is ahead expires them early. A
    /// [`Rolling`](Self::Rolling) restart affects all servers and is not included.
    #[must_use]
    pub fn loses_data(self) -> bool {
        matches!(
            self,
            Self::Kill
                | Self::Flush
                | Self::Promote
                | Self::Failback
                | Self::OneName
                | Self::RenameCounters
                | Self::Torn
                | Self::FlushUnderWork
                | Self::RestartUnnoticed
                | Self::MovedName
                | Self::Clock
                | Self::Evict
        )
    }

    /// Whether locks have to tolerate the fault.
    #[must_use]
    pub fn is_promised(self) -> bool {
        self != Self::Clock
    }

    /// Whether a run on a cluster can have the fault.
    pub(crate) fn suits_a_cluster(self) -> bool {
        self.needs_a_cluster() || matches!(self, Self::Kill | Self::Failback)
    }

    pub(crate) fn needs_a_cluster(self) -> bool {
        matches!(
            self,
            Self::Crash | Self::Failover | Self::Takeover | Self::Migrate | Self::NewAddress
        )
    }

    /// Whether only servers have the fault, and vote again shortly after it.
    pub(crate) fn ends_soon(self) -> bool {
        matches!(
            self,
            Self::Kill
                | Self::Flush
                | Self::Stop
                | Self::StopMajority
                | Self::Scripts
                | Self::ClientKill
        )
    }

    /// Whether the fault replaces clients, or makes them wait for the time to live.
    pub(crate) fn requires_a_short_ttl(self) -> bool {
        matches!(
            self,
            Self::KillClient
                | Self::StopMajority
                | Self::Epoch
                | Self::Failback
                | Self::Rolling
                | Self::RestartUnnoticed
                | Self::MovedName
        )
    }

    /// The time between two faults of a kind that affects all servers or clients. `None` for other
    /// kinds.
    fn pause(self) -> Option<Duration> {
        match self {
            Self::Epoch => Some(EPOCH),
            Self::Rolling | Self::StopMajority => Some(ROLLING),
            _ => None,
        }
    }

    /// Whether the fault needs a further server beside the affected one.
    pub(crate) fn needs_a_spare(self) -> bool {
        matches!(self, Self::Failback | Self::OneName | Self::Backup | Self::MovedName)
    }

    fn is_of_a_client(self) -> bool {
        matches!(self, Self::PauseClient | Self::KillClient)
    }
}

/// A planned fault.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Fault {
    /// When it begins, since the start of the run.
    pub at: Duration,
    /// The kind of the fault.
    pub kind: Kind,
    /// The affected server, or the server whose connections are affected.
    pub server: usize,
    /// The affected client. A fault of the network affects the connections of this client only, or
    /// of all clients if there is none.
    pub client: Option<usize>,
    /// The duration of a fault that lasts.
    pub lasts: Duration,
    /// The delay of a message.
    pub delay: Duration,
    /// Whether requests are delayed, and not replies.
    pub to_server: bool,
}

/// The faults of a run, in the order in which they begin.
#[derive(Debug)]
pub(crate) struct Plan(pub(crate) Vec<Fault>);

impl Plan {
    pub(crate) fn of(options: &Options) -> Self {
        let mut planner = Planner::new(options);
        let mut faults = Vec::new();
        let mut at = Duration::ZERO;
        loop {
            at += options.every.mul_f64(0.5 + planner.random.f64());
            if at >= Duration::from_secs(options.seconds) {
                return Self(faults);
            }
            faults.extend(planner.fault(at));
        }
    }

    /// A cluster has few faults, because each one stops the locks for seconds. So the kinds take
    /// turns, in a new order in each round.
    pub(crate) fn of_a_cluster(options: &Options) -> Self {
        let mut random = fastrand::Rng::with_seed(options.seed);
        let mut faults = Vec::new();
        let mut round = Vec::new();
        let mut at = options.every.min(FIRST_OF_A_CLUSTER);
        while at < Duration::from_secs(options.seconds) {
            if round.is_empty() {
                round = options.kinds();
                random.shuffle(&mut round);
            }
            let kind = round.pop().expect("a kind of fault");
            let [lasts, delay] =
                [(); 2].map(|()| Duration::from_secs(1).mul_f64(0.5 + random.f64()));
            faults.push(Fault {
                at,
                kind,
                server: 0,
                client: None,
                lasts,
                delay,
                to_server: false,
            });
            at += options.every.mul_f64(0.5 + random.f64());
        }
        Self(faults)
    }
}

/// The latest time of the first fault of a cluster.
const FIRST_OF_A_CLUSTER: Duration = Duration::from_secs(2);

/// The time between two new epochs. Each one puts all servers into quarantine.
const EPOCH: Duration = Duration::from_secs(10);

/// The time between two rolling restarts, which take a quarantine per server, or two losses of all
/// locks.
const ROLLING: Duration = Duration::from_secs(8);

/// The time after the last lock of a server for which clients can't reach it. Servers count their
/// uptime in whole seconds.
const UNNOTICED: Duration = Duration::from_secs(4);

/// Losses of one server shortly after each other.
struct Losses {
    server: usize,
    first: Duration,
    last: Duration,
}

struct Planner<'a> {
    options: &'a Options,
    random: fastrand::Rng,
    /// The end of the present fault of each server and each client.
    servers_until: Vec<Duration>,
    clients_until: Vec<Duration>,
    losses: Option<Losses>,
    /// When the next fault of a kind that affects all servers or clients may begin.
    next: BTreeMap<Kind, Duration>,
}

impl<'a> Planner<'a> {
    fn new(options: &'a Options) -> Self {
        Self {
            options,
            random: fastrand::Rng::with_seed(options.seed),
            servers_until: vec![Duration::ZERO; options.all_servers()],
            clients_until: vec![Duration::ZERO; options.clients],
            losses: None,
            next: BTreeMap::new(),
        }
    }

    /// A fault that can begin at `at`, if there is one.
    fn fault(&mut self, at: Duration) -> Option<Fault> {
        let mut kinds = self.options.kinds();
        self.random.shuffle(&mut kinds);
        kinds.into_iter().find_map(|kind| self.fault_of(kind, at))
    }

    fn fault_of(&mut self, kind: Kind, at: Duration) -> Option<Fault> {
        let ttl = self.options.ttl;
        let most = ttl.min(Duration::from_secs(2));
        let lasts = match kind {
            Kind::RestartUnnoticed => ttl + UNNOTICED,
            Kind::StopMajority => ttl + ttl / 4,
            _ => most.mul_f64(1.5 * self.random.f64()),
        };
        let any_client = self.random.usize(..self.options.clients);
        let client = (kind.is_of_a_client() || self.random.bool()).then_some(any_client);
        let delay = most.mul_f64(self.random.f64());
        let to_server = self.random.bool();
        let server = if let Some(pause) = kind.pause() {
            if self.next.get(&kind).is_some_and(|next| *next > at) {
                return None;
            }
            self.next.insert(kind, at + pause);
            0
        } else if kind.is_of_a_client() {
            if self.clients_until[any_client] > at {
                return None;
            }
            self.clients_until[any_client] = at + lasts;
            0
        } else {
            let free: Vec<_> = (0..self.options.all_servers())
                .filter(|server| self.servers_until[*server] <= at)
                .filter(|server| !kind.loses_data() || self.may_lose(*server, at))
                .collect();
            let server = *self.random.choice(&free)?;
            self.servers_until[server] = at + lasts;
            if kind.loses_data() {
                self.loses(server, at);
            }
            server
        };
        Some(Fault { at, kind, server, client, lasts, delay, to_server })
    }

    /// A server may lose its data repeatedly, but only for a limited time, so that other servers
    /// lose theirs too.
    fn may_lose(&self, server: usize, at: Duration) -> bool {
        let spacing = self.options.spacing;
        self.losses.as_ref().is_none_or(|losses| {
            at >= losses.last + spacing || server == losses.server && at < losses.first + spacing
        })
    }

    fn loses(&mut self, server: usize, at: Duration) {
        let spacing = self.options.spacing;
        match &mut self.losses {
            Some(losses) if at < losses.last + spacing => losses.last = at,
            losses => *losses = Some(Losses { server, first: at, last: at }),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn options() -> Options {
        Options { seconds: 120, seed: 7, ..Options::new() }
    }

    #[test]
    fn the_seed_determines_the_planned_faults() {
        let plan = Plan::of(&options()).0;
        assert_eq!(plan, Plan::of(&options()).0);
        assert_ne!(plan, Plan::of(&Options { seed: 8, ..options() }).0);
    }

    #[test]
    fn every_promised_kind_of_fault_is_planned_at_the_configured_rate() {
        let plan = Plan::of(&options()).0;

        let kinds: BTreeSet<Kind> = plan.iter().map(|fault| fault.kind).collect();
        let promised = Kind::value_variants().iter().copied().filter(|kind| kind.is_promised());

        assert_eq!(kinds, promised.filter(|kind| !kind.needs_a_cluster()).collect());
        assert!((270..330).contains(&plan.len()), "{} faults in 300 times 400 ms", plan.len());
        assert!(plan.is_sorted_by_key(|fault| fault.at));
    }

    #[test]
    fn a_cluster_has_each_of_its_kinds_of_faults_before_one_is_repeated() {
        let plan = Plan::of_a_cluster(&Options { cluster: true, ..options() }).0;
        let suitable = Kind::value_variants().iter().copied().filter(|kind| kind.suits_a_cluster());
        let suitable: BTreeSet<Kind> = suitable.collect();
        let first: BTreeSet<Kind> = plan[..suitable.len()].iter().map(|fault| fault.kind).collect();
        assert_eq!(first, suitable);
    }

    #[test]
    fn only_the_selected_kinds_of_faults_are_planned() {
        let only = vec![Kind::Kill, Kind::Stop];
        let plan = Plan::of(&Options { only, ..options() }).0;
        assert!(plan.iter().all(|fault| matches!(fault.kind, Kind::Kill | Kind::Stop)));
        assert!(plan.iter().any(|fault| fault.kind == Kind::Stop));
    }

    #[test]
    fn each_server_and_client_has_at_most_one_fault_at_a_time() {
        let mut plan = Plan::of(&Options { every: Duration::from_millis(50), ..options() }).0;
        // These affect all servers or clients.
        plan.retain(|fault| fault.kind.pause().is_none());
        for (number, fault) in plan.iter().enumerate() {
            let same = |other: &&Fault| {
                other.kind.is_of_a_client() == fault.kind.is_of_a_client()
                    && if fault.kind.is_of_a_client() {
                        other.client == fault.client
                    } else {
                        other.server == fault.server
                    }
            };
            if let Some(next) = plan[number + 1..].iter().find(same) {
                assert!(next.at >= fault.at + fault.lasts, "{fault:?} and {next:?}");
            }
        }
    }

    #[test]
    fn clock_faults_are_planned_only_if_selected() {
        let only = vec![Kind::Clock];
        assert!(Plan::of(&options()).0.iter().all(|fault| fault.kind != Kind::Clock));
        assert!(!Plan::of(&Options { only, ..options() }).0.is_empty());
    }

    #[test]
    fn faults_of_all_servers_are_planned_with_a_pause_between_them() {
        let plan = Plan::of(&Options { every: Duration::from_millis(50), ..options() }).0;
        for (kind, pause) in [(Kind::Epoch, EPOCH), (Kind::Rolling, ROLLING)] {
            let times: Vec<_> = plan.iter().filter(|fault| fault.kind == kind).collect();
            assert!(times.len() > 5, "{kind:?}: {} times", times.len());
            assert!(times.windows(2).all(|pair| pair[1].at - pair[0].at >= pause));
        }
    }

    #[test]
    fn two_servers_never_lose_their_data_within_the_spacing() {
        let spaced = Options {
            spacing: Duration::from_millis(700),
            every: Duration::from_millis(50),
            ..options()
        };
        let losses: Vec<Fault> =
            Plan::of(&spaced).0.into_iter().filter(|fault| fault.kind.loses_data()).collect();

        assert!(losses.len() > 20, "{} losses", losses.len());
        let turns = losses.windows(2).filter(|pair| pair[0].server != pair[1].server).count();
        assert!(turns > 20, "the losing server changed only {turns} times");

        for pair in losses.windows(2) {
            let apart = pair[1].at - pair[0].at;
            assert!(pair[0].server == pair[1].server || apart >= Duration::from_millis(700));
        }
    }

    #[test]
    fn no_client_is_killed_if_the_time_to_live_is_long() {
        let plan = Plan::of(&Options { ttl: Duration::from_millis(60_000), ..options() }).0;
        assert!(plan.iter().all(|fault| !fault.kind.requires_a_short_ttl()));
        assert!(plan.iter().all(|fault| fault.lasts <= Duration::from_secs(3)));
    }
}
