//! A primary that becomes a replica and then a primary again keeps its process, but has lost the
//! locks of the time in between.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use redlock_core::clock::{Clock, Moment, SystemClock};
use redlock_core::fencing::FenceBasis;
use redlock_core::locks::Released;
use redlock_core::status::{Provisioned, ServerAnswer};
use redlock_core::{Guard, Redlock};
use redlock_tests::{Fleet, HANG, LONG_TTL, RedisServer, all_answer, eventually, provision};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::sleep;

use super::{held_everywhere, provisioned, redlock, settings};

const LEASE: Duration = Duration::from_secs(10);

/// Three servers, of which the first two have a replica.
struct Deployment {
    fleet: Fleet,
    replicas: [RedisServer; 2],
}

impl Deployment {
    async fn start() -> Self {
        // By default a primary waits five seconds for more replicas before it sends its data.
        let server = RedisServer::options().config("repl-diskless-sync-delay", "0");
        let fleet = Fleet::start_with(3, server.clone()).await;
        let replicas = [server.clone().start().await, server.start().await];
        for (replica, primary) in replicas.iter().zip(&fleet) {
            replica.follow(primary.port()).await;
        }
        Self { fleet, replicas }
    }

    /// Promotes the replicas after they have copied all data of their primaries.
    async fn promote_replicas(&self) {
        for (replica, primary) in self.replicas.iter().zip(&self.fleet) {
            let written = offset(primary, "master_repl_offset:").await;
            eventually(HANG, "the replica to have all data", async || {
                offset(replica, "slave_repl_offset:").await >= written
            })
            .await;
            replica.promote().await;
        }
    }

    /// Makes a server copy the data of its promoted replica and become the primary again.
    async fn fail_back(&self, server: usize) {
        let process = self.fleet[server].pid();
        self.fleet[server].follow(self.replicas[server].port()).await;
        self.fleet[server].promote().await;
        assert_eq!(self.fleet[server].pid(), process);
    }
}

async fn info(server: &RedisServer) -> String {
    let mut connection = server.connection().await;
    redis::cmd("INFO").arg("replication").query_async(&mut connection).await.unwrap()
}

async fn offset(server: &RedisServer, field: &str) -> u64 {
    let info = info(server).await;
    let field = info.lines().find_map(|line| line.strip_prefix(field)).expect(field);
    field.trim().parse().expect("a number")
}

/// The reason for the last quarantine of a server.
async fn reason(server: &RedisServer) -> Option<String> {
    let mut ask = redis::cmd("HGET");
    ask.arg("{redlock}:node").arg("why");
    ask.query_async(&mut server.connection().await).await.unwrap()
}

/// A wall clock that is an hour behind.
#[derive(Debug)]
struct HourBehind(SystemClock);

impl Clock for HourBehind {
    fn now(&self) -> Moment {
        self.0.now()
    }

    fn unix_micros(&self) -> u64 {
        self.0.unix_micros() - 3_600_000_000
    }
}

/// Runs `use_it`, and locks other keys continuously in the meantime if `busy`.
async fn while_in_use<T>(redlock: &Redlock, busy: bool, use_it: impl Future<Output = T>) -> T {
    let over = Arc::new(AtomicBool::new(!busy));
    let tasks = (0..8).map(|task| {
        let redlock = redlock.clone();
        let over = Arc::clone(&over);
        tokio::spawn(async move {
            while !over.load(Ordering::Relaxed) {
                if let Ok(guard) = redlock.try_lock(format!("other:{task}")).await {
                    guard.release().await;
                }
                sleep(Duration::from_millis(2)).await;
            }
        })
    });
    let tasks: Vec<_> = tasks.collect();
    let outcome = use_it.await;
    over.store(true, Ordering::Relaxed);
    join_all(tasks).await;
    outcome
}

/// Retries until the rival has the lock. It must not get it while the lease of the holder is valid.
async fn next_lock(rival: &Redlock, holder: &Guard) -> Guard {
    eventually(HANG, "the rival to have the lock", async || {
        let lock = rival.try_lock("order").await;
        assert!(lock.is_err() || holder.remaining().is_zero(), "a second lock was granted");
        lock
    })
    .await
}

async fn both_are_in_quarantine(rival: &Redlock, holder: &Guard) {
    eventually(HANG, "both to be in quarantine", async || {
        let error = rival.try_lock("order").await.expect_err("a second lock was granted");
        assert!(!holder.remaining().is_zero(), "the machine is too slow for this lease");
        let is_quarantined = |server: usize| {
            matches!(error.servers()[server].answer, ServerAnswer::Quarantined { .. })
        };
        if !is_quarantined(0) || !is_quarantined(1) {
            return Err(error.to_string());
        }
        assert!(error.is_unavailable(), "{error}");
        Ok(())
    })
    .await;
}

/// The second server fails back `apart` after the first one.
async fn allows_no_second_lock(apart: Duration, busy: bool) {
    // Both failbacks have to end within the lease.
    let lease = 2 * LEASE;
    let deployment = Deployment::start().await;
    let holder = provisioned(&deployment.fleet, lease).await;
    let behind = settings(&deployment.fleet.urls(), lease).clock(HourBehind(SystemClock::new()));
    let rival = Redlock::new(behind.build().unwrap());
    all_answer(&rival).await;
    holder.try_lock("order").await.unwrap().release().await;

    deployment.promote_replicas().await;
    let guard = holder.try_lock("order").await.unwrap();
    let next = while_in_use(&holder, busy, async {
        deployment.fail_back(0).await;
        sleep(apart).await;
        deployment.fail_back(1).await;
        both_are_in_quarantine(&rival, &guard).await;
        for server in [0, 1] {
            let reason = reason(&deployment.fleet[server]).await;
            assert_eq!(reason.as_deref(), Some("replaced"), "server {server}");
        }
        next_lock(&rival, &guard).await
    })
    .await;
    assert!(next.fencing_token() > guard.fencing_token());
    assert_eq!(next.release().await, Released::Released);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_simultaneous_failback_allows_no_second_lock_on_busy_connections() {
    allows_no_second_lock(Duration::ZERO, true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_simultaneous_failback_allows_no_second_lock_on_idle_connections() {
    allows_no_second_lock(Duration::ZERO, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consecutive_failbacks_allow_no_second_lock_on_busy_connections() {
    allows_no_second_lock(Duration::from_secs(2), true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consecutive_failbacks_allow_no_second_lock_on_idle_connections() {
    allows_no_second_lock(Duration::from_secs(2), false).await;
}

/// The second server fails back after the first one has the key again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewed_lease_survives_consecutive_failbacks() {
    let deployment = Deployment::start().await;
    let holder = provisioned(&deployment.fleet, LEASE).await;
    let rival = redlock(&deployment.fleet, LEASE);
    all_answer(&rival).await;

    deployment.promote_replicas().await;
    let guard = holder.lock("order").await.unwrap();
    for server in [0, 1] {
        deployment.fail_back(server).await;
        eventually(HANG, "the loss to be noticed", async || {
            assert!(rival.try_lock("order").await.is_err(), "a second lock was granted");
            rival.health().await.unwrap()[0].voting() == 2
        })
        .await;
        eventually(HANG, "the server to vote again", async || {
            assert!(rival.try_lock("order").await.is_err(), "a second lock was granted");
            rival.health().await.unwrap()[0].voting() == 3
        })
        .await;
        held_everywhere(&guard, &deployment.fleet).await;
    }

    let token = guard.fencing_token();
    assert_eq!(guard.release().await, Released::Released);

    let next = rival.lock("order").await.unwrap();
    assert!(next.fencing_token() > token);
    assert_eq!(next.fence_basis(), Some(FenceBasis::Majority));
}

/// Without writes since the replica was promoted, the primary follows it by a partial
/// synchronization. That changes the replication id, and deletes nothing. The primary then misses
/// the locks that the replica grants.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failback_without_a_full_synchronization_allows_no_second_lock() {
    let server = RedisServer::options();
    let primary = server.clone().start().await;
    let replica = server.start().await;
    let redlock = |server: &RedisServer| {
        let config = settings(&[server.url()], LEASE).fleet("one");
        Redlock::new(config.build().unwrap())
    };
    let idle = redlock(&primary);

    assert_eq!(provision(&idle).await, Provisioned::New);

    idle.try_lock("order").await.unwrap().release().await;
    replica.follow(primary.port()).await;

    // The first replica changes the replication id, which costs a quarantine.
    drop(
        eventually(HANG, "the primary to vote again", async || idle.try_lock("order").await).await,
    );
    eventually(HANG, "the release", async || primary.keys().await.is_empty()).await;
    let written = offset(&primary, "master_repl_offset:").await;
    eventually(HANG, "the replica to have all data", async || {
        offset(&replica, "slave_repl_offset:").await >= written
    })
    .await;
    replica.promote().await;
    primary.follow(replica.port()).await;
    let stats: String =
        redis::cmd("INFO").arg("stats").query_async(&mut replica.connection().await).await.unwrap();

    assert!(stats.contains("sync_partial_ok:1"), "{stats}");
    replica.run(&["ACL", "SETUSER", "default", "-psync"]).await;
    replica.run(&["CLIENT", "KILL", "TYPE", "replica"]).await;

    let guard = redlock(&replica).lock("order").wait(HANG).await.unwrap();
    drop(replica);
    primary.promote().await;
    let next = next_lock(&idle, &guard).await;
    assert!(next.fencing_token() > guard.fencing_token());
}

/// A proxy that forwards a `SET` and holds the raise of the counter behind it until it is disarmed.
struct Splitter {
    port: u16,
    armed: watch::Sender<bool>,
    keeps: watch::Receiver<bool>,
}

impl Splitter {
    async fn in_front_of(server: &RedisServer) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let upstream = server.port();
        let (armed, is_armed) = watch::channel(false);
        let (keep, keeps) = watch::channel(false);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let is_armed = is_armed.clone();
                let keep = keep.clone();
                tokio::spawn(split(client, upstream, is_armed, keep));
            }
        });
        Self { port, armed, keeps }
    }

    fn url(&self) -> String {
        format!("redis://127.0.0.1:{}/", self.port)
    }

    async fn keeps_a_raise(&mut self) {
        self.keeps.wait_for(|keeps| *keeps).await.unwrap();
    }
}

async fn split(
    client: TcpStream,
    upstream: u16,
    mut is_armed: watch::Receiver<bool>,
    keeps: watch::Sender<bool>,
) {
    let server = TcpStream::connect(("127.0.0.1", upstream)).await.unwrap();
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_server, mut to_server) = server.into_split();
    tokio::spawn(async move { tokio::io::copy(&mut from_server, &mut to_client).await });
    let mut bytes = vec![0; 1 << 16];
    while let Ok(read @ 1..) = from_client.read(&mut bytes).await {
        let mut rest = &bytes[..read];
        let raise = b"$4\r\nZADD\r\n";
        let raise = rest.windows(raise.len()).position(|window| window == raise);
        if let Some(raise) = raise.filter(|_| *is_armed.borrow()) {
            // Each command begins with the number of its arguments, `*5`.
            let begin = rest[..raise].iter().rposition(|byte| *byte == b'*').unwrap();
            to_server.write_all(&rest[..begin]).await.unwrap();
            rest = &rest[begin..];
            keeps.send_replace(true);
            let _gone = is_armed.wait_for(|armed| !armed).await;
        }
        if to_server.write_all(rest).await.is_err() {
            return;
        }
    }
}

/// Two of three servers run the SET, then lose it, and then raise a counter. The promoted replica
/// has copied this counter, under the name that the client knows.
async fn acquisition_fails_after(loss: impl AsyncFnOnce(&Deployment)) {
    let deployment = Deployment::start().await;
    let mut splitters = Vec::new();
    for server in &deployment.fleet {
        splitters.push(Splitter::in_front_of(server).await);
    }
    let urls: Vec<String> = splitters.iter().map(Splitter::url).collect();
    // Both servers have to lose the key within the deadline.
    let config = settings(&urls, LONG_TTL).fleet("failback").server_deadline(HANG).build().unwrap();
    let redlock = Redlock::new(config);
    assert_eq!(provision(&redlock).await, Provisioned::New);
    let earlier = redlock.try_lock("order").await.unwrap();
    earlier.release().await;
    deployment.fleet.eventually_empty(HANG).await;
    deployment.promote_replicas().await;

    for splitter in &mut splitters[..2] {
        splitter.armed.send_replace(true);
    }
    let lock = tokio::spawn(redlock.try_lock("order").into_future());
    for splitter in &mut splitters[..2] {
        splitter.keeps_a_raise().await;
    }
    for server in [0, 1] {
        eventually(HANG, "the key", async || deployment.fleet[server].get("order").await).await;
    }
    loss(&deployment).await;
    for splitter in &splitters {
        splitter.armed.send_replace(false);
    }
    let error = lock.await.unwrap().expect_err("two of three servers have lost it");
    assert!(error.is_unavailable(), "{error}");
    for server in [0, 1] {
        let is_late = matches!(error.servers()[server].answer, ServerAnswer::TimedOut);
        assert!(!is_late, "the machine is too slow: {error}");
    }
    deployment.fleet.eventually_empty(HANG).await;
}

#[tokio::test]
async fn an_acquisition_fails_if_a_failback_deletes_the_key_before_the_counter_is_raised() {
    acquisition_fails_after(async |deployment| {
        deployment.fail_back(0).await;
        deployment.fail_back(1).await;
    })
    .await;
}

#[tokio::test]
async fn an_acquisition_fails_if_a_flush_deletes_the_key_before_the_counter_is_raised() {
    acquisition_fails_after(async |deployment| {
        deployment.fleet[0].run(&["FLUSHALL"]).await;
        deployment.fleet[1].run(&["FLUSHALL"]).await;
    })
    .await;
}
