//! Injects the planned faults on time, and ends them.

mod eviction;
mod losses;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use redis::RedisResult;
use redlock_tests::{Fleet, RedisServer, Stamp};
use serde::Serialize;
use tokio::sync::{Mutex, RwLock};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

pub(crate) use self::eviction::{SMALL_RECORD, evicting};
use super::counter_losses::{self, CounterLosses};
use super::network::Network;
use super::plan::Plan;
use super::processes::Processes;
use super::{Fault, Kind, Options, Switch};

/// The time limit for a replica to copy the data of its primary. A busy machine may need seconds.
const SYNC: Duration = Duration::from_secs(20);

/// The time limit for steps that may never end. Servers that copy from each other in a circle get
/// no data, and a server may not vote again after its quarantine.
const BRIEF: Duration = Duration::from_secs(2);

/// The time limit for renewed leases to set their keys on a server that votes again. Each one does
/// that with its next renewal, after a third of the TTL.
const LEASE_REPAIR: Duration = Duration::from_secs(60);

/// The most bytes that an append-only file loses.
const TORN: u32 = 16 * 1024;

/// The errors of a wall clock, in milliseconds.
const AHEAD: [i64; 3] = [-2_000, 2_000, 5_000];
pub(crate) const MOST_AHEAD: Duration = Duration::from_secs(5);

/// The servers, the network and the clients that have faults.
#[derive(Debug)]
pub(crate) struct Scene {
    pub(crate) fleet: Fleet,
    network: Network,
    pub(crate) load: Processes,
    pub(crate) counter_losses: CounterLosses,
    /// The replicas of the servers, for failbacks.
    spares: Vec<RedisServer>,
    /// The time limit for a server to vote again. `None` if servers have no quarantine.
    quarantine: Option<Duration>,
    /// The time after a data loss in which no other server loses its data.
    spacing: Duration,
    /// The time to live of all locks.
    ttl: Duration,
    /// Whether the servers have a memory limit and an eviction policy.
    may_evict: bool,
    /// The epoch of the configuration.
    epoch: Mutex<u32>,
    /// Held during a rolling restart.
    rolling: Mutex<()>,
    /// Locked for writing while a server has a fault, so that its next fault waits.
    claims: Vec<RwLock<()>>,
    /// The last data loss of each server. Held during a loss, if losses have to be spaced.
    losses: Mutex<Vec<Option<Instant>>>,
}

/// A fault that was injected.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct InjectedFault {
    pub(crate) from: Stamp,
    pub(crate) to: Stamp,
    pub(crate) fault: Fault,
    /// Why it had no effect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ineffective: Option<String>,
}

/// Injects the planned faults and returns after the last one has ended.
pub(crate) async fn inject(scene: &Arc<Scene>, plan: Plan) -> Vec<InjectedFault> {
    let began = Instant::now();
    let mut all = JoinSet::new();
    for fault in plan.0 {
        let scene = Arc::clone(scene);
        all.spawn(async move {
            sleep_until(began + fault.at).await;
            let from = Stamp::now();
            let ineffective = scene.inject(&fault).await.err().map(|error| error.to_string());
            InjectedFault { from, to: Stamp::now(), fault, ineffective }
        });
    }
    all.join_all().await
}

impl InjectedFault {
    /// Whether the server copied the data of another one, or restored old data, within the last
    /// `ttl`.
    pub(crate) fn has_copied(&self, ttl: Duration) -> bool {
        matches!(self.fault.kind, Kind::Promote | Kind::Failback | Kind::Torn)
            && Stamp::now().since(self.to) <= ttl
    }
}

impl Scene {
    pub(crate) fn new(
        options: &Options,
        (fleet, spares): (Fleet, Vec<RedisServer>),
        network: Network,
        load: Processes,
        counter_losses: CounterLosses,
    ) -> Self {
        Self {
            claims: fleet.iter().map(|_| RwLock::default()).collect(),
            losses: Mutex::new(vec![None; fleet.len()]),
            quarantine: (options.guard == Switch::On).then(|| 3 * options.ttl + BRIEF),
            spacing: options.spacing,
            ttl: options.ttl,
            may_evict: options.may_evict(),
            epoch: Mutex::default(),
            rolling: Mutex::default(),
            fleet,
            network,
            load,
            counter_losses,
            spares,
        }
    }

    /// The number of servers that have a key, or `None` while one of them has a fault.
    pub(crate) async fn holders(&self, key: &str) -> Option<usize> {
        let calm: Vec<_> = self.claims.iter().filter_map(|claim| claim.try_read().ok()).collect();
        if calm.len() < self.claims.len() {
            return None;
        }
        let tokens = join_all(self.fleet.iter().map(|server| server.get(key))).await;
        Some(tokens.iter().flatten().count())
    }

    async fn inject(&self, fault: &Fault) -> RedisResult<()> {
        if let (Some(client), Kind::PauseClient | Kind::KillClient) = (fault.client, fault.kind) {
            match fault.kind {
                Kind::KillClient => self.load.replace(client).await,
                _ => self.load.pause(client, fault.lasts).await,
            }
            return Ok(());
        }
        if fault.kind == Kind::Epoch {
            let mut epoch = self.epoch.lock().await;
            *epoch += 1;
            self.load.change_to(*epoch).await;
            return Ok(());
        }
        if fault.kind == Kind::Rolling {
            return self.rolling_restart(fault).await;
        }
        if fault.kind == Kind::StopMajority {
            self.stop_majority(fault.lasts).await;
            return Ok(());
        }
        let _claim = self.claims[fault.server].write().await;
        if !fault.kind.loses_data() {
            return self.disturb(fault).await;
        }
        self.lose_data_spaced(fault).await
    }

    async fn stop_majority(&self, lasts: Duration) {
        let majority = 0..=self.fleet.len() / 2;
        let _claims = join_all(self.claims[majority.clone()].iter().map(RwLock::write)).await;
        majority.clone().for_each(|server| self.fleet.pause(server));
        sleep(lasts).await;
        majority.for_each(|server| self.fleet.resume(server));
    }

    /// Restarts the servers one after the other, with the time between them that renewed leases
    /// need.
    async fn rolling_restart(&self, fault: &Fault) -> RedisResult<()> {
        let _rolling = self.rolling.lock().await;
        for server in 0..self.fleet.len() {
            {
                let _claim = self.claims[server].write().await;
                let restart = Fault { kind: Kind::Kill, server, ..*fault };
                if self.quarantine.is_some() {
                    let can_restart = || async { self.can_restart(server).await.unwrap_or(false) };
                    let late = "renewed leases did not set their keys in time";
                    until(LEASE_REPAIR, can_restart, late).await?;
                }
                self.lose_data_spaced(&restart).await?;
            }
            self.wait_for_vote(server).await?;
        }
        Ok(())
    }

    /// Whether no lock needs the vote of a server: each lock on it is on all others as well. A
    /// client that was kept from one of them sets its key there with its next renewal. If so, the
    /// server gets no new lock before its restart.
    async fn can_restart(&self, server: usize) -> RedisResult<bool> {
        let server = &self.fleet[server];
        server.try_run::<()>("CLIENT PAUSE 2000 WRITE").await?;
        let mut is_spare = true;
        for key in server.try_keys().await? {
            let get = format!("GET {key}");
            let token: Option<String> = server.try_run(&get).await?;
            for other in &self.fleet {
                is_spare &= other.try_run::<Option<String>>(&get).await? == token;
            }
        }
        if !is_spare {
            server.try_run::<()>("CLIENT UNPAUSE").await?;
        }
        Ok(is_spare)
    }

    async fn wait_for_vote(&self, server: usize) -> RedisResult<()> {
        let Some(quarantine) = self.quarantine else { return Ok(()) };
        let server = &self.fleet[server];
        let votes = || async { counter_losses::votes(server).await.unwrap_or(false) };
        until(quarantine, votes, "the server did not vote again in time").await
    }

    /// Deletes the data of a server, after `spacing` since the last loss of another server.
    async fn lose_data_spaced(&self, fault: &Fault) -> RedisResult<()> {
        if self.spacing.is_zero() {
            return self.lose_data(fault).await;
        }
        let mut losses = self.losses.lock().await;
        let others = losses.iter().enumerate().filter(|(server, _)| *server != fault.server);
        if let Some(last) = others.filter_map(|(_, lost)| *lost).max() {
            sleep_until(last + self.spacing).await;
        }
        let lost = self.lose_data(fault).await;
        losses[fault.server] = Some(Instant::now());
        lost
    }

    async fn disturb(&self, fault: &Fault) -> RedisResult<()> {
        let server = &self.fleet[fault.server];
        let during = async |begin: &str, end: &str| {
            server.try_run::<()>(begin).await?;
            sleep(fault.lasts).await;
            server.try_run(end).await
        };
        let pause = |which| format!("CLIENT PAUSE {} {which}", fault.lasts.as_millis().max(1));
        match fault.kind {
            Kind::Stop => {
                server.pause();
                sleep(fault.lasts).await;
                server.resume();
                Ok(())
            }
            Kind::Oom => self.run_out_of_memory(fault).await,
            Kind::Acl => {
                let set = "ACL SETUSER default";
                during(&format!("{set} -@scripting"), &format!("{set} +@scripting")).await
            }
            Kind::PauseAll => during(&pause("ALL"), "CLIENT UNPAUSE").await,
            Kind::PauseWrites => during(&pause("WRITE"), "CLIENT UNPAUSE").await,
            Kind::Scripts => server.try_run("SCRIPT FLUSH").await,
            Kind::ClientKill => server.try_run("CLIENT KILL TYPE normal").await,
            Kind::Backup => self.back_up(fault).await,
            _ => {
                self.network.disturb(fault).await;
                if fault.kind != Kind::Cut {
                    sleep(fault.lasts).await;
                    self.network.heal(fault);
                }
                Ok(())
            }
        }
    }
}

/// Waits until `probe` returns `true`. The error contains the reason why the fault had no effect.
async fn until<P: Future<Output = bool>>(
    patience: Duration,
    mut probe: impl FnMut() -> P,
    ineffective: &'static str,
) -> RedisResult<()> {
    let is_so = async {
        while !probe().await {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(patience, is_so).await.map_err(|_| (redis::ErrorKind::Io, ineffective).into())
}
