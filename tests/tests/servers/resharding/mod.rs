//! Keys that move to other groups of servers while all services run.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use redlock_core::config::{ConfigBuilder, Group, Safety};
use redlock_core::{Config, ErrorKind, FencingToken, LockError, Redlock};
use redlock_tests::{Fleet, HANG, eventually};
use tokio::task::JoinSet;

mod data_loss;
mod errors;
mod snapshots;

const KEYS: usize = 4;

/// The same for every TTL, so that a short one makes no speed test of a lock.
const SERVER_DEADLINE: Duration = Duration::from_secs(2);

/// Also the time of a quarantine. It has room for two server deadlines.
const TTL: Duration = Duration::from_secs(6);

/// The first server groups of a fleet, with three servers each.
fn groups(fleet: &Fleet, count: usize) -> Vec<Group> {
    let urls = fleet.urls();
    let names = ["eu", "us"].into_iter().take(count);
    names.zip(urls.chunks(3)).map(|(name, urls)| Group::named(name, urls)).collect()
}

fn settings(groups: Vec<Group>, epoch: u32) -> ConfigBuilder {
    Config::cluster(groups)
        .key_prefix("")
        .ttl(TTL)
        .max_ttl(TTL)
        .epoch(epoch)
        .server_deadline(SERVER_DEADLINE)
        .reconnection_interval(Duration::from_millis(5), Duration::from_millis(50))
}

/// Leases and quarantines for tests in which a busy machine must not outlast them.
const LONG: Duration = Duration::from_secs(8);

fn long_settings(groups: Vec<Group>, epoch: u32) -> ConfigBuilder {
    settings(groups, epoch).ttl(LONG).max_ttl(LONG)
}

/// Ends the resharding. A single call fails if one of many answers is late.
async fn finish_resharding(redlock: &Redlock) {
    eventually(HANG, "the end of the resharding", async || redlock.finish_resharding().await).await;
}

async fn connect(config: ConfigBuilder) -> Result<Redlock, LockError> {
    Redlock::connect(config.build().unwrap()).await
}

/// Connects when the servers vote. A single call fails if one of many answers is late.
async fn connected(config: ConfigBuilder) -> Redlock {
    eventually(HANG, "the servers to vote", async || connect(config.clone()).await).await
}

/// The holders of each key, as they report themselves.
#[derive(Debug, Default)]
struct Record {
    holders: [AtomicUsize; KEYS],
    tokens: [Mutex<Option<FencingToken>>; KEYS],
    overlaps: AtomicUsize,
    /// Tokens that were not larger than that of an earlier lock.
    wrong_tokens: AtomicUsize,
    locks: AtomicUsize,
    failures: Mutex<Vec<String>>,
}

impl Record {
    async fn lock(&self, redlock: &Redlock, key: usize) {
        let guard = match redlock.lock(format!("account:{key}")).wait(HANG).await {
            Ok(guard) => guard,
            Err(error) => return self.failures.lock().push(error.to_string()),
        };
        if self.holders[key].fetch_add(1, Ordering::SeqCst) > 0 {
            self.overlaps.fetch_add(1, Ordering::SeqCst);
        }
        if let Some(token) = guard.fencing_token()
            && self.tokens[key].lock().replace(token).is_some_and(|earlier| earlier >= token)
        {
            self.wrong_tokens.fetch_add(1, Ordering::SeqCst);
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
        self.holders[key].fetch_sub(1, Ordering::SeqCst);
        guard.release().await;
        self.locks.fetch_add(1, Ordering::SeqCst);
    }
}

/// The tasks of one service, which lock all keys again and again.
struct Service {
    redlock: Redlock,
    stops: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl Service {
    fn start(redlock: Redlock, record: &Arc<Record>) -> Self {
        let stops = Arc::new(AtomicBool::new(false));
        let mut tasks = JoinSet::new();
        for first in 0..2 {
            let redlock = redlock.clone();
            let record = Arc::clone(record);
            let stops = Arc::clone(&stops);
            tasks.spawn(async move {
                for number in first.. {
                    if stops.load(Ordering::Relaxed) {
                        break;
                    }
                    record.lock(&redlock, number % KEYS).await;
                }
            });
        }
        Self { redlock, stops, tasks }
    }

    async fn stop(mut self) {
        self.stops.store(true, Ordering::Relaxed);
        while let Some(ended) = self.tasks.join_next().await {
            ended.unwrap();
        }
        self.redlock.shutdown(HANG).await;
    }
}

/// Waits until `more` further locks were acquired.
async fn some_locks(record: &Record, more: usize) {
    let enough = record.locks.load(Ordering::SeqCst) + more;
    eventually(HANG, "further locks", async || {
        let locks = record.locks.load(Ordering::SeqCst);
        if locks >= enough { Ok(()) } else { Err(format!("{locks} of {enough}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_move_to_another_group_while_services_lock_them() {
    let fleet = Fleet::start(6).await;
    reshard(|| groups(&fleet, 1), || groups(&fleet, 2)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn services_move_from_one_server_to_three_others() {
    let fleet = Fleet::start(4).await;
    let urls = fleet.urls();
    reshard(|| vec![urls[..1].to_vec().into()], || vec![urls[1..].to_vec().into()]).await;
}

/// Replaces the groups while services lock all keys, and expects no overlap and no pause.
async fn reshard(old_groups: impl Fn() -> Vec<Group>, new_groups: impl Fn() -> Vec<Group>) {
    let record = Arc::new(Record::default());
    let old = || long_settings(old_groups(), 0);
    let new = || long_settings(new_groups(), 1);
    let during = || new().previous(old_groups());

    let before = Service::start(connected(old()).await, &record);
    some_locks(&record, 50).await;
    // One service after the other is replaced.
    let first = Service::start(connected(during()).await, &record);
    some_locks(&record, 50).await;
    let too_early = connect(new()).await.unwrap_err();
    assert_eq!(too_early.kind(), ErrorKind::Unavailable);
    assert!(too_early.to_string().contains("keys still move"), "{too_early}");
    before.stop().await;
    some_locks(&record, 50).await;

    let operator = connected(during()).await;
    let longest_pause = longest_pause(&record, finish_resharding(&operator)).await;
    // A quarantine would take `LONG`.
    assert!(longest_pause < LONG * 3 / 4, "{longest_pause:?} without any lock");
    let too_late = connect(old()).await.unwrap_err();
    assert!(too_late.to_string().contains("out of date"), "{too_late}");

    let after = Service::start(connected(new()).await, &record);
    some_locks(&record, 50).await;
    first.stop().await;
    some_locks(&record, 50).await;
    after.stop().await;

    assert_eq!(*record.failures.lock(), [""; 0]);
    assert_eq!(record.overlaps.load(Ordering::SeqCst), 0);
    assert_eq!(record.wrong_tokens.load(Ordering::SeqCst), 0);
}

/// The longest time without a lock until `work` is done.
async fn longest_pause(record: &Record, work: impl Future<Output = ()>) -> Duration {
    let mut longest = Duration::ZERO;
    let mut last = Instant::now();
    let mut locks = 0;
    let mut work = std::pin::pin!(work);
    loop {
        tokio::select! {
            () = &mut work => return longest.max(last.elapsed()),
            () = tokio::time::sleep(Duration::from_millis(5)) => {}
        }
        let now = record.locks.load(Ordering::SeqCst);
        if now != locks {
            longest = longest.max(last.elapsed());
            last = Instant::now();
            locks = now;
        }
    }
}

/// Without the rules of a resharding, processes with the old groups and with the new ones hold the
/// same locks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_test_detects_services_that_do_not_know_of_the_resharding() {
    let fleet = Fleet::start(6).await;
    let record = Arc::new(Record::default());
    let plain = |count| settings(groups(&fleet, count), 0).safety(Safety::Plain);
    let old = connected(plain(1)).await;
    let new = connected(plain(2)).await;
    let services = [Service::start(old, &record), Service::start(new, &record)];

    eventually(HANG, "an overlap", async || {
        if record.overlaps.load(Ordering::SeqCst) > 0 { Ok(()) } else { Err("none") }
    })
    .await;
    for service in services {
        service.stop().await;
    }
}

/// Only a process that has the previous groups can end a resharding, and only while all servers
/// vote.
#[tokio::test]
async fn a_resharding_ends_only_while_all_servers_vote() {
    let fleet = Fleet::start(6).await;
    let old = connected(long_settings(groups(&fleet, 1), 0)).await;

    let error = old.finish_resharding().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);

    let during = long_settings(groups(&fleet, 2), 1).previous(groups(&fleet, 1));
    let during = connected(during).await;
    fleet.kill(4);
    let error = during.finish_resharding().await.unwrap_err();
    assert!(error.is_unavailable() && error.to_string().contains("all servers vote"), "{error}");
    old.lock("account:1").await.expect("nothing has changed for other processes").release().await;
}

#[tokio::test]
async fn a_process_with_wrong_previous_groups_is_refused() {
    let fleet = Fleet::start(7).await;
    let old = connected(long_settings(groups(&fleet, 1), 0)).await;
    let other = Group::named("ap", [fleet[6].url()]);
    let wrong = long_settings(groups(&fleet, 2), 1).previous([groups(&fleet, 1).remove(0), other]);

    let error = connect(wrong).await.unwrap_err().to_string();

    assert!(error.contains("set `previous` to the groups of those processes"), "{error}");
    old.lock("account:1").await.expect("its servers are not in quarantine").release().await;
}
