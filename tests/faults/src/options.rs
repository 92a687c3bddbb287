//! The options of a run.

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, ValueEnum};
use humantime::parse_duration;
use serde::{Deserialize, Serialize};

use super::Kind;

/// Injects faults into real lock servers while client processes lock, prints a report as JSON, and
/// exits with 1 if a guarantee was violated.
///
/// No two clients may hold a key at the same time, a fencing token has to be greater than the
/// earlier ones of its key, and no key may be left behind.
///
/// After a change to quarantines, renewal or anything on the servers, run `--seconds 60`, also with
/// `--servers 1`. With `--guard off`, the plain mode, the run has to find overlaps. Other parts
/// have their own runs:
///
/// Evictions: `--only evict --servers 1 --every 2s` and `--full-cache volatile-lru --servers 1`,
/// also with `--servers 3`. With `--eviction-check off` they have to find overlaps. `--full-cache`
/// also leaves entries to expire, and fails unless each server record is at most 512 KB afterwards.
///
/// Redis Cluster: `--cluster --seconds 120`, also with `--only new-address`. With `--guard off` it
/// has to find overlaps.
///
/// Host names: `--name --seconds 120`. With `--guard off` it has to find overlaps.
///
/// New connections and their time limits: `--instances 200`, and `--instances 64 --cpu 15`.
///
/// Queues, tasks and memory: `--growth --seconds 300`.
///
/// `tower-redlock`: `--client http --seconds 600`. A run of less than five minutes does not check
/// that the recovery ends each request. With `--lock off` it has to find double charges.
///
/// `Once`: `--client worker --seconds 300`. With `--lookup off` it has to find double charges.
#[derive(Clone, Debug, Parser, Serialize, Deserialize)]
#[command(name = "faults")]
pub struct Options {
    /// The kind of clients.
    #[arg(long, value_enum, default_value_t = Client::Locks)]
    pub client: Client,
    /// Also check that memory, files, tasks, connections, stored data and latency do not grow. The
    /// defaults are then a steady load on many keys, and seldom a fault. For an hour:
    /// `--seconds 3600`.
    #[arg(long, conflicts_with = "reshard")]
    pub growth: bool,
    /// For how many seconds faults are injected.
    #[arg(long, default_value_t = 60)]
    pub seconds: u64,
    /// The number of servers.
    #[arg(long, default_value_t = 3)]
    pub servers: usize,
    /// Lock on a Redis Cluster of three shards with one replica each, instead of independent
    /// servers. Its faults are `crash`, `failover`, `takeover`, `failback`, `kill`, `migrate` and
    /// `new-address`. The clocks of the clients are right.
    #[arg(long, conflicts_with_all = ["client", "growth", "monitor", "reshard", "servers", "skew", "spacing"])]
    pub cluster: bool,
    /// Lock on a primary with a replica, behind a host name that every second client sees move
    /// late. Its faults are `kill`, `crash` (the previous primary restarts empty), `failover` and
    /// `takeover`. The clocks of the clients are right.
    #[arg(long, conflicts_with_all = ["client", "cluster", "growth", "monitor", "reshard", "servers", "skew", "spacing"])]
    pub name: bool,
    /// The number of client processes; 2 for HTTP.
    #[arg(long, default_value_t = 8, default_value_if("client", "http", "2"))]
    pub clients: usize,
    /// The number of concurrent tasks of each process. Each task has one request at a time.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..))]
    #[arg(default_value_ifs = [("client", "http", "32"), ("client", "worker", "4"), ("growth", "true", "8")])]
    pub tasks: u64,
    /// The number of keys.
    #[arg(long, default_value_t = 3)]
    #[arg(default_value_ifs = [("client", "http", "1000"), ("growth", "true", "10000")])]
    pub keys: usize,
    /// The time to live of a lock. With a TTL of minutes, orphaned keys do not expire before they
    /// are found. Clients are then neither killed nor leave locks behind.
    #[arg(long, value_parser = parse_duration, default_value = "600ms")]
    #[arg(default_value_ifs = [("client", "http", "2s"), ("growth", "true", "2s"), ("cluster", "true", "2s"), ("name", "true", "2s")])]
    pub ttl: Duration,

    /// Leave the server deadline at its default, as most users do. Otherwise it is a quarter of the
    /// TTL. From a TTL of 4s on, the default is 500ms and follows the speed of each server.
    #[arg(long)]
    pub default_deadline: bool,

    /// The kinds of faults, separated by commas. By default all except `clock`; for HTTP and growth
    /// those that end soon.
    #[arg(long, value_enum, value_delimiter = ',', help_heading = "Faults")]
    pub only: Vec<Kind>,
    /// Instead of other faults, a cache keeps all servers full under this `maxmemory-policy`, such
    /// as `volatile-lru`.
    #[arg(long, value_name = "POLICY", help_heading = "Faults")]
    #[arg(conflicts_with_all = ["cluster", "growth", "only"])]
    pub full_cache: Option<String>,
    /// The average interval between faults.
    #[arg(long, value_parser = parse_duration, default_value = "400ms", help_heading = "Faults")]
    #[arg(default_value_ifs = [("growth", "true", "20s"), ("client", "http", "2500ms"), ("cluster", "true", "15s"), ("name", "true", "18s")])]
    pub every: Duration,
    /// The time after a data loss in which no other server loses its data.
    #[arg(long, value_parser = parse_duration, default_value = "0s", help_heading = "Faults")]
    #[arg(default_value_if("client", "http", "2500ms"))]
    pub spacing: Duration,
    /// Start twice as many servers, and move keys to the second half of them while clients lock.
    /// Clients have the previous groups, both, or the next ones.
    #[arg(long, help_heading = "Faults")]
    pub reshard: bool,
    /// The largest error of the wall clocks of the clients, in either direction. If a majority of
    /// the servers forgot the tokens, the order of later ones is random and is not checked.
    #[arg(long, value_parser = parse_duration, default_value = "10s", help_heading = "Faults")]
    #[arg(default_value_if("client", "http", "0s"))]
    pub skew: Duration,
    /// The tolerated clock difference between clients and servers; unlimited by default. With this
    /// option the clocks of the clients are right.
    #[arg(long, value_parser = parse_duration, help_heading = "Faults")]
    pub max_clock_skew: Option<Duration>,
    /// With `--client http` or `worker`: replace the clients in turn by processes of this program,
    /// and back. It is the `faults` of the last release, which `scripts/build-released` builds.
    #[serde(skip)]
    #[arg(long, value_name = "PROGRAM", requires = "client", conflicts_with_all = ["growth", "reshard"])]
    pub beside: Option<PathBuf>,
    /// The seed of the planned faults. Their effect still depends on the machine.
    #[arg(long, default_value_t = fastrand::u64(..1 << 53), help_heading = "Faults")]
    pub seed: u64,

    /// The longest time for which a lock is held without renewal; half of the TTL by default.
    #[arg(long, value_parser = parse_duration, help_heading = "Clients that lock")]
    #[arg(default_value_if("growth", "true", "100ms"))]
    pub hold: Option<Duration>,
    /// The number of hot keys: every fourth task uses only these. By default all keys are hot.
    #[arg(long, help_heading = "Clients that lock")]
    pub hot: Option<usize>,

    /// Instead of other faults, start this many instances of a service on one server with TLS, and
    /// then restart the server. Prints the time until all serve and their handshakes, and fails if
    /// that time exceeds `--seconds`.
    #[arg(long, help_heading = "A restart under many instances")]
    #[arg(conflicts_with_all = ["client", "clients", "cluster", "full_cache", "growth", "name"])]
    #[arg(conflicts_with_all = ["only", "reshard", "servers", "ttl"])]
    pub instances: Option<NonZeroUsize>,
    /// The share of a core that the server may use.
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(1..=100))]
    #[arg(default_value_t = 100, requires = "instances")]
    #[arg(help_heading = "A restart under many instances")]
    pub cpu: u8,
    /// The `max_ttl` of the instances, and so the length of the quarantine.
    #[arg(long, value_parser = parse_duration, default_value = "30s", requires = "instances")]
    #[arg(help_heading = "A restart under many instances")]
    pub max_ttl: Duration,

    /// Also fail if a renewed lock was lost. Its holder keeps it while the only server loses its
    /// data.
    #[arg(long, help_heading = "Checks")]
    pub expect_kept_locks: bool,
    /// Also fail if new locks were granted during less than this percentage of the run. A run
    /// without locks would find no overlap.
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(..=100))]
    #[arg(help_heading = "Checks")]
    pub expect_available: Option<u8>,
    /// Save the history, the faults and the missing counters in this folder.
    #[arg(long, help_heading = "Checks")]
    pub keep: Option<PathBuf>,
    /// Also save all commands of the servers. The files are large, and the servers become slower.
    #[arg(long, requires = "keep", help_heading = "Checks")]
    pub monitor: bool,

    /// Whether servers that lost their data are kept from voting.
    #[arg(long, value_enum, default_value_t = Switch::On, help_heading = "Mistakes that the checks have to find")]
    pub guard: Switch,
    /// Whether clients notice evictions. With `off`, their check of evictions is `warn`.
    #[arg(long, value_enum, default_value_t = Switch::On, help_heading = "Mistakes that the checks have to find")]
    pub eviction_check: Switch,
    /// Whether the web services lock.
    #[arg(long, value_enum, default_value_t = Switch::On, help_heading = "Mistakes that the checks have to find")]
    pub lock: Switch,
    /// Whether the rerun of a queue worker looks up the charge of the interrupted run.
    #[arg(long, value_enum, default_value_t = Switch::On, help_heading = "Mistakes that the checks have to find")]
    pub lookup: Switch,
    /// Holders of permits or several keys, readers, writers and leaders release a lock as soon as
    /// they have it.
    #[arg(long, help_heading = "Mistakes that the checks have to find")]
    pub early_release: bool,
    /// No release has an effect on a server, so keys are left behind. With a short TTL they may
    /// expire before they are found.
    #[arg(long, conflicts_with_all = ["cluster", "name"])]
    #[arg(help_heading = "Mistakes that the checks have to find")]
    pub lose_releases: bool,
    /// After its first token by the clock, a process reports the clock for all its tokens.
    #[arg(long, help_heading = "Mistakes that the checks have to find")]
    pub repeat_clock: bool,
    /// Succeed if clients held a key at the same time at least this many times.
    #[arg(long, help_heading = "Mistakes that the checks have to find")]
    pub expect_overlaps: Option<usize>,
    /// Succeed if at least this many charges were made twice.
    #[arg(long, help_heading = "Mistakes that the checks have to find")]
    pub expect_doubles: Option<usize>,
}

/// A kind of client process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
pub enum Client {
    /// Locks and unlocks in all ways, and records the time in which it relies on each lock.
    Locks,
    /// A web service that charges accounts under a lock. Callers abort requests, handlers panic,
    /// and services are killed. Every charge has to be made once, and a lock has to end with its
    /// request. The service also takes payments through an idempotency layer, with declined cards,
    /// a failing argument of the handler, and clients that give up. No card may be charged twice,
    /// and each final answer has to say whether the card was charged. Every fourth payment goes to a
    /// provider without idempotency keys, where only the delay of `rerun_after` protects it.
    Http,
    /// A queue worker that charges invoices through `Once`. Each invoice is sent twice, and messages
    /// are redelivered. Runs fail, hang, panic and are dropped. No invoice may be charged twice, and
    /// no message may be acknowledged without its charge. Each value that a call has returned has to
    /// be stored, unless the store was down.
    Worker,
}

/// On or off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
pub enum Switch {
    /// On.
    On,
    /// Off.
    Off,
}

/// With a longer TTL the harness does not wait for locks to expire.
const PATIENCE: Duration = Duration::from_secs(10);

impl Options {
    /// The default options, with a random seed.
    #[must_use]
    pub fn new() -> Self {
        Self::parse_from(["faults"])
    }

    /// The kinds of faults to choose from for the plan of a run.
    #[must_use]
    pub fn kinds(&self) -> Vec<Kind> {
        let is_steady = self.growth || self.client == Client::Http;
        let is_chosen = |kind: Kind| {
            if !self.only.is_empty() {
                self.only.contains(&kind)
            } else if self.full_cache.is_some() {
                false
            } else if self.growth {
                // Latency would grow while a majority is suspended.
                kind.ends_soon() && kind != Kind::StopMajority
            } else if is_steady {
                kind.ends_soon()
            } else {
                kind.is_promised()
            }
        };
        let mut kinds = Kind::value_variants().to_vec();
        kinds.retain(|kind| is_chosen(*kind));
        if self.cluster {
            kinds.retain(|kind| kind.suits_a_cluster());
        } else if self.name {
            kinds.retain(|kind| {
                matches!(kind, Kind::Kill | Kind::Crash | Kind::Failover | Kind::Takeover)
            });
        } else {
            kinds.retain(|kind| !kind.needs_a_cluster());
        }
        kinds.retain(|kind| self.may_leave_locks() || !kind.requires_a_short_ttl());
        // A resharding has its own epochs.
        kinds.retain(|kind| !self.reshard || *kind != Kind::Epoch);
        // Growth is measured in one process, and the locks of a killed service would outlive their
        // requests.
        kinds.retain(|kind| !is_steady || !matches!(kind, Kind::Epoch | Kind::KillClient));
        kinds
    }

    /// Whether the servers have a memory limit and an eviction policy.
    pub(crate) fn may_evict(&self) -> bool {
        self.full_cache.is_some() || self.kinds().contains(&Kind::Evict)
    }

    /// The number of servers in all groups.
    pub(crate) fn all_servers(&self) -> usize {
        if self.reshard { 2 * self.servers } else { self.servers }
    }

    /// Whether no renewed lease may be lost. That holds if fewer than a majority of the servers
    /// lose their data at a time, and no other fault occurs.
    pub(crate) fn keeps_leases(&self) -> bool {
        let is_rolling = self.guard == Switch::On && self.only == [Kind::Rolling] && !self.reshard;
        is_rolling || self.expect_kept_locks
    }

    /// Whether the standby of a client renews with reclaims, which may set a key again after its
    /// release. Only a single guarded server gets them.
    pub(crate) fn has_late_reclaims(&self) -> bool {
        self.servers == 1 && self.guard == Switch::On
    }

    pub(crate) fn hold(&self) -> Duration {
        self.hold.unwrap_or(self.ttl / 2)
    }

    /// Whether locks may be left to expire. With a long TTL all clients would wait for them.
    pub(crate) fn may_leave_locks(&self) -> bool {
        self.ttl <= PATIENCE
    }
}

impl Default for Options {
    fn default() -> Self {
        Self::new()
    }
}
