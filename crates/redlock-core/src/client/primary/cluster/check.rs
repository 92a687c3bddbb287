//! Keeps checking which cluster node owns the hash slot of the locks. All *lock connections* of a
//! configuration, the connections to the owner that carry its commands, share one check.
//!
//! The check has one connection to each primary, and runs on its own thread, because the lock
//! connections belong to different runtimes. On the application's runtime, a handler that blocks
//! would stop the confirmations, just when the watchdog thread needs them to renew that handler's
//! lock. The thread starts with the first lock connection, and ends a few seconds after the last
//! one has closed.

use std::collections::{HashMap, HashSet};
use std::process;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};

use super::ONE_SHARD;
use super::query::ask;
use super::routes::{Answers, Target};
use super::tally::{Confirmation, Owner, OwnerTally};
use super::view::Member;
use crate::cause::{Cause, CauseKind};
use crate::client::patience::Patience;
use crate::client::primary::check::INTERVAL;
use crate::client::primary::kept::KeptConnection;
use crate::clock::{Moment, system_now};
use crate::config::CheckedServer;
use crate::tasks::{reporter, run_on_thread};

/// A new lock connection waits for fresh answers to `CLUSTER NODES` if the last ones are older than
/// this. It is also the minimum interval between two queries to the same address.
const MAX_ANSWER_AGE: Duration = Duration::from_millis(100);

/// How long the thread keeps running after the last lock connection has closed. It is longer than
/// the pause between two attempts to connect, so that reconnecting does not restart the thread each
/// time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// The checks that are in use, each with the identity of its cluster and the hash slot that it
/// watches.
static CHECKS: Mutex<Vec<Registered>> = Mutex::new(Vec::new());

type Registered = (Arc<()>, u16, Weak<SharedCheck>);

/// What the latest answers of the nodes say about the owner of the hash slot.
#[derive(Debug)]
pub(super) struct Status {
    /// The owner that a majority names, or the reason why no owner has a majority.
    pub(super) confirmation: Result<Confirmation, Cause>,
    /// The send time of the oldest among the latest queries to the nodes that are being asked. So
    /// each of these nodes has answered or failed a query that was sent at this moment or later.
    /// `None` while the first result of some node is missing.
    pub(super) complete_since: Option<Moment>,
}

/// The state that the checking thread shares with the lock connections. The state outlives the
/// thread.
#[derive(Debug)]
pub(in crate::client) struct SharedCheck {
    /// Publishes the status. Each lock connection holds a receiver, which keeps the thread running.
    status: watch::Sender<Status>,
    /// Nodes that were last asked before this moment are asked again.
    due: Mutex<Moment>,
    is_due: Notify,
    /// The id of the process that started the thread, and a `Weak` that is alive while the thread
    /// runs. The id reveals a fork, after which the child has to start its own thread.
    thread: Mutex<(u32, Weak<()>)>,
    /// The members of the cluster at the last confirmation. They are asked when no owner has a
    /// majority, because the seed nodes from the URL may be gone by then.
    members: Mutex<Vec<Member>>,
    has_warned: AtomicBool,
}

impl SharedCheck {
    /// Returns the check that all clones of this cluster share.
    pub(in crate::client) fn of(cluster: &CheckedServer) -> Arc<Self> {
        let mut checks = CHECKS.lock();
        checks.retain(|(.., check)| check.strong_count() > 0);
        let mut own = checks.iter().filter(|(identity, slot, _)| {
            Arc::ptr_eq(identity, &cluster.identity) && *slot == cluster.slot
        });
        let shared = own.find_map(|(.., check)| check.upgrade());
        shared.unwrap_or_else(|| {
            let check = Self::new();
            checks.push((Arc::clone(&cluster.identity), cluster.slot, Arc::downgrade(&check)));
            check
        })
    }

    fn new() -> Arc<Self> {
        let confirmation =
            Err(Cause::new(CauseKind::TimedOut, "no node of the cluster has answered so far"));
        Arc::new(Self {
            status: watch::Sender::new(Status { confirmation, complete_since: None }),
            due: Mutex::default(),
            is_due: Notify::new(),
            thread: Mutex::default(),
            members: Mutex::default(),
            has_warned: AtomicBool::new(false),
        })
    }

    /// The last confirmation, if a majority names an owner.
    pub(super) fn confirmation(&self) -> Option<Confirmation> {
        self.status.borrow().confirmation.as_ref().ok().cloned()
    }

    /// Logs the warning about a cluster of one shard, unless another connection has logged it.
    pub(super) fn warn_once(&self, server: &str, confirmation: &Confirmation) {
        if confirmation.is_unprotected() && !self.has_warned.swap(true, Ordering::Relaxed) {
            reporter::warn!(%server, warning = ONE_SHARD, "nothing protects against a primary that is cut off");
        }
    }

    /// Makes the thread ask all nodes whose answers are older than [`MAX_ANSWER_AGE`], and starts
    /// the thread if it is not running. Returns the moment since which answers count as recent, and
    /// a receiver of the status, which keeps the thread running.
    pub(super) fn subscribe(
        self: &Arc<Self>,
        cluster: &CheckedServer,
    ) -> Result<(Moment, watch::Receiver<Status>), Cause> {
        let status = self.status.subscribe();
        let since = system_now().earlier_by(MAX_ANSWER_AGE);
        self.ask_again_before(since);
        self.is_due.notify_one();
        let mut thread = self.thread.lock();
        if thread.0 != process::id() || thread.1.strong_count() == 0 {
            let check = Arc::clone(self);
            let cluster = cluster.clone();
            let running = Arc::new(());
            *thread = (process::id(), Arc::downgrade(&running));
            let run = move || async move { check.run(&cluster, running).await };
            run_on_thread("redlock-cluster", run).map_err(|error| {
                Cause::other(format!("can't start the thread that checks the cluster ({error})"))
            })?;
        }
        Ok((since, status))
    }

    fn ask_again_before(&self, moment: Moment) {
        let mut due = self.due.lock();
        *due = moment.max(*due);
    }

    /// The loop of the checking thread. It asks each node independently of the others, so that a
    /// node that is down delays no confirmation.
    async fn run(&self, cluster: &CheckedServer, running: Arc<()>) {
        let mut survey = Survey {
            check: self,
            cluster,
            answers: Answers::new(),
            owner: None,
            is_searching: true,
        };
        let mut targets = survey.publish();
        let mut idle: HashMap<Target, KeptConnection> = HashMap::new();
        let mut asked = HashSet::new();
        let mut queries = FuturesUnordered::new();
        // The earliest time of the next query to each target. These times can't be stored in
        // `survey.answers`, because that map forgets a target that is no longer asked. A target
        // that is dropped and soon added again would then be asked without a pause.
        let mut paused_until: HashMap<Target, Instant> = HashMap::new();
        let mut patience: HashMap<Target, Patience> = HashMap::new();
        let mut ticks = interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut needed_at = system_now();
        loop {
            // Close the connections that are no longer needed. While searching for the owner, also
            // close the connections to seeds, because a new connection to a seed may reach another
            // node that knows more.
            idle.retain(|target, connection| match &target.id {
                None => targets.contains(target) && !survey.is_searching,
                // After a query has timed out, the other addresses of the node are tried first.
                // Keep the connection that timed out until the node answers at one of them, because
                // they may not work either.
                Some(id) if connection.is_late() && survey.is_unreached(id, &targets) => true,
                Some(_) => targets.contains(target),
            });
            patience.retain(|one, _| targets.contains(one) || survey.is_searching);
            let now = Instant::now();
            paused_until.retain(|_, until| *until > now);
            let due = *self.due.lock();
            for target in &targets {
                let is_due = survey.answers.get(target).is_none_or(|last| last.sent_at < due);
                if is_due && asked.insert(target.clone()) {
                    let target = target.clone();
                    let mut connection = idle.remove(&target).unwrap_or_default();
                    let pause = paused_until.get(&target).copied();
                    paused_until.insert(target.clone(), pause.unwrap_or(now) + MAX_ANSWER_AGE);
                    let patience = patience.entry(target.clone()).or_default().clone();
                    queries.push(async move {
                        if let Some(until) = pause {
                            sleep_until(until).await;
                        }
                        let answer = ask(cluster, &target, &mut connection, &patience).await;
                        (target, answer, connection)
                    });
                }
            }
            tokio::select! {
                Some(first) = queries.next() => {
                    let mut next = Some(first);
                    while let Some((target, answer, connection)) = next {
                        asked.remove(&target);
                        idle.insert(target.clone(), connection);
                        survey.answers.insert(target, answer);
                        next = queries.next().now_or_never().flatten();
                    }
                    targets = survey.publish();
                }
                () = self.is_due.notified() => needed_at = system_now(),
                _ = ticks.tick() => {
                    // Decide about exiting under the mutex that `subscribe` takes, so that a new
                    // connection either keeps this thread alive or starts another.
                    let _thread = self.thread.lock();
                    let now = system_now();
                    if self.status.receiver_count() > 0 {
                        needed_at = now;
                    } else if now.since(needed_at) >= IDLE_TIMEOUT {
                        return drop(running);
                    }
                    self.ask_again_before(now.earlier_by(MAX_ANSWER_AGE));
                }
            }
        }
    }
}

/// What the checking thread currently knows about the cluster.
struct Survey<'a> {
    check: &'a SharedCheck,
    cluster: &'a CheckedServer,
    answers: Answers,
    /// The last owner that a majority has named.
    owner: Option<Owner>,
    /// True if no owner has a majority, or the owner has no working address. The seeds are asked
    /// too while this is set.
    is_searching: bool,
}

impl Survey<'_> {
    /// Counts the answers, and publishes the result to the lock connections. Returns the nodes to
    /// ask from now on, and forgets the answers of all other nodes.
    fn publish(&mut self) -> HashSet<Target> {
        let tally = OwnerTally::of(&self.answers);
        let confirmation = tally.confirmation(self.cluster.slot);
        let mut targets = tally.voters();
        match &confirmation {
            Ok(confirmed) => self.remember(tally.members(&confirmed.owner)),
            // No owner has a majority, so ask all remembered members. Any of them may know the
            // current primaries.
            Err(_) => {
                let members = self.check.members.lock();
                targets.extend(members.iter().flat_map(|member| tally.routes.targets_of(member)));
            }
        }
        self.is_searching = !confirmation.as_ref().is_ok_and(|one| one.address.is_ok());
        if self.is_searching {
            let other_addresses = self.answers.values().flat_map(|answer| &answer.other_addresses);
            let seeds = self.cluster.endpoint.seeds().iter().chain(other_addresses);
            targets.extend(seeds.map(|seed| Target { address: seed.clone(), id: None }));
        }
        self.answers.retain(|target, _| targets.contains(target));
        let sent_at = targets.iter().map(|target| Some(self.answers.get(target)?.sent_at));
        let complete_since = sent_at.min().flatten();
        if let Ok(confirmed) = &confirmation {
            self.log_change(&confirmed.owner);
        }
        self.check.status.send_replace(Status { confirmation, complete_since });
        targets
    }

    /// Returns `true` if `targets` has addresses for the node with this `id`, but the node has
    /// answered at none of them.
    fn is_unreached(&self, id: &str, targets: &HashSet<Target>) -> bool {
        let mut own = targets.iter().filter(|target| target.id.as_deref() == Some(id)).peekable();
        let has_answered =
            |target: &Target| self.answers.get(target).is_some_and(|answer| answer.view.is_ok());
        own.peek().is_some() && !own.any(has_answered)
    }

    /// Stores the members of the cluster. Logs a warning if they have no node in common with the
    /// previous members, because the seeds then lead to another cluster. That is not an error,
    /// because a cluster that was rebuilt at the same addresses also has only new node ids.
    fn remember(&self, members: Vec<Member>) {
        let mut known = self.check.members.lock();
        let is_known = |member: &Member| known.iter().any(|one| one.id == member.id);
        if !known.is_empty() && !members.iter().any(is_known) {
            reporter::warn!(
                server = %self.cluster.address(),
                "the seeds now lead to another cluster; make sure that the previous one has stopped, \
                 or two processes can hold the same lock"
            );
        }
        *known = members;
    }

    fn log_change(&mut self, owner: &Owner) {
        let server = self.cluster.address();
        let slot = self.cluster.slot;
        if let Some(previous) = self.owner.replace(owner.clone()).filter(|last| last != owner) {
            reporter::info!(
                %server, slot, from = %previous.id, to = %owner.id, config_epoch = owner.epoch,
                "the slot of the locks has another owner or config epoch; connecting again"
            );
        }
    }
}
