//! A primary with a replica behind one host name, which moves to the replica at a failover.

mod lookups;
mod probes;

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use redlock_core::__private::KeyReader;
use redlock_core::Redlock;
use redlock_core::config::{ConfigBuilder, Safety};
use redlock_core::internals::resolve_by;
use redlock_tests::{
    HANG, LONG_TTL, Log, Optional, Proxy, RedisServer, all_answer, all_vote, eventually, free_port,
    guarded_config, needs, own_process, plain_config, provision,
};
use tracing::Level;

const PRIMARY: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
/// Another address of the primary.
const ALIAS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 3);
const REPLICA: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 4);

/// With these times, resolvers may lag by 5 s.
const TTL: Duration = Duration::from_secs(2);
const MAX_TTL: Duration = Duration::from_secs(6);

/// Two servers at the same port of different addresses.
struct Pair {
    primary: RedisServer,
    replica: RedisServer,
    port: u16,
    /// The relay at the address [`PRIMARY`].
    relay: Proxy,
    _other_relays: [Proxy; 2],
}

impl Pair {
    async fn start() -> Self {
        let pair = Self::without_replication().await;
        pair.replica.follow(pair.primary.port()).await;
        pair
    }

    async fn without_replication() -> Self {
        // Without a file from the replication, a restart loses all data.
        let options = RedisServer::options().config("repl-diskless-load", "swapdb");
        let start = || options.clone().config("repl-diskless-sync-delay", "0").start();
        let (primary, replica) = tokio::join!(start(), start());
        let port = free_port().unwrap();
        let relay = Proxy::start_at((PRIMARY, port), primary.port()).await;
        let other_relays = [
            Proxy::start_at((ALIAS, port), primary.port()).await,
            Proxy::start_at((REPLICA, port), replica.port()).await,
        ];
        Self { primary, replica, port, relay, _other_relays: other_relays }
    }

    fn url(&self, host: &str) -> [String; 1] {
        [format!("redis://{host}:{}", self.port)]
    }

    /// Settings with short locks.
    fn config(&self, host: &str) -> ConfigBuilder {
        guarded_config(self.url(host)).ttl(TTL).max_ttl(MAX_TTL).server_deadline(TTL * 2 / 5)
    }

    /// A process with short locks that is connected to the primary.
    async fn process(&self, host: &str) -> Redlock {
        connected(self.config(host)).await
    }
}

async fn connected(config: ConfigBuilder) -> Redlock {
    let redlock = Redlock::new(config.build().unwrap());
    provision(&redlock).await;
    all_answer(&redlock).await;
    redlock
}

/// The behavior of a resolver.
#[derive(Clone, Copy, Debug)]
enum Reply {
    /// One of these addresses, each in turn.
    OneOf(&'static [Ipv4Addr]),
    /// The text of an error of `getaddrinfo`.
    Error(&'static str),
    Hang,
}

/// The resolver of one host name. Processes with different names stand for machines with different
/// resolvers.
struct Resolver {
    reply: Mutex<Reply>,
    changed: Condvar,
    lookups: AtomicUsize,
}

impl Resolver {
    fn of(host: &str) -> Arc<Self> {
        let reply = Mutex::new(Reply::OneOf(&[PRIMARY]));
        let resolver = Arc::new(Self { reply, changed: Condvar::new(), lookups: 0.into() });
        let shared = Arc::clone(&resolver);
        resolve_by(host, move || shared.look_up());
        resolver
    }

    fn look_up(&self) -> io::Result<Vec<IpAddr>> {
        let number = self.lookups.fetch_add(1, Ordering::SeqCst);
        let mut reply = self.reply.lock();
        loop {
            match *reply {
                Reply::OneOf(all) => return Ok(vec![all[number % all.len()].into()]),
                Reply::Error(text) => return Err(io::Error::other(text)),
                Reply::Hang => self.changed.wait(&mut reply),
            }
        }
    }

    fn answer(&self, reply: Reply) {
        *self.reply.lock() = reply;
        self.changed.notify_all();
    }

    fn lookups(&self) -> usize {
        self.lookups.load(Ordering::SeqCst)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_that_is_cut_off_allows_no_second_lock_after_its_name_has_moved() {
    let pair = Pair::start().await;
    let resolver = Resolver::of("failover.test");
    let holder = pair.process("failover.test").await;
    // The primary lists no replica from now on, and its later locks are not copied.
    pair.replica.promote().await;
    let first = holder.lock("seat").wait(HANG).await.unwrap();

    let moved_at = Instant::now();
    resolver.answer(Reply::OneOf(&[REPLICA]));
    // A process that starts after the failover.
    Resolver::of("started.test").answer(Reply::OneOf(&[REPLICA]));
    let rival = Redlock::new(pair.config("started.test").build().unwrap());
    let second = rival.lock("seat").wait(HANG).await.unwrap();
    assert!(first.lease().is_lost(), "two holders");
    assert!(moved_at.elapsed() > MAX_TTL + Duration::from_secs(3));
    assert!(second.fencing_token() > first.fencing_token());
}

/// The resolver of another process follows later than that of the holder.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_that_follows_the_name_loses_its_lock_before_the_previous_primary_grants_it() {
    let pair = Pair::start().await;
    let timely = Resolver::of("timely.test");
    let _late = Resolver::of("late.test");
    let holder = pair.process("timely.test").await;
    let rival = pair.process("late.test").await;
    pair.replica.promote().await;
    let first = holder.lock("seat").wait(HANG).await.unwrap();

    timely.answer(Reply::OneOf(&[REPLICA]));
    let _second = rival.lock("seat").wait(HANG).await.unwrap();
    assert!(first.lease().is_lost(), "two holders");
}

/// The resolver of the process is late, so the process first connects to the old primary.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_that_starts_on_a_restarted_previous_primary_follows_the_name() {
    let follows = async |host: &str, config: fn([String; 1]) -> ConfigBuilder| {
        let pair = Pair::start().await;
        let resolver = Resolver::of(host);
        pair.primary.kill();
        pair.replica.promote().await;
        pair.primary.restart().await;
        // Its resolver is behind, and its server knows of no replica.
        let late = connected(config(pair.url(host))).await;
        resolver.answer(Reply::OneOf(&[REPLICA]));
        eventually(HANG, "the idle process to leave", async || pair.relay.connections() == 0).await;
        pair.replica.set_foreign("seat", "another process", LONG_TTL).await;
        assert!(late.try_lock("seat").await.is_err(), "two holders at {host}");
    };
    tokio::join!(
        follows("restarted-guarded.test", guarded_config),
        follows("restarted-plain.test", plain_config),
        follows("restarted-own-thread.test", |url| guarded_config(url).own_thread(true)),
    );
}

/// The new primary restarts before the holder has reached it. The holder loses its lock before the
/// old primary grants it again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_loses_its_lock_on_a_new_primary_that_has_forgotten_its_promotion() {
    let pair = Pair::start().await;
    let timely = Resolver::of("forgot-timely.test");
    let _late = Resolver::of("forgot-late.test");
    let holder = pair.process("forgot-timely.test").await;
    let rival = pair.process("forgot-late.test").await;
    pair.replica.promote().await;
    pair.replica.restart().await;
    let first = holder.lock("seat").wait(HANG).await.unwrap();

    timely.answer(Reply::OneOf(&[REPLICA]));
    let _second = rival.lock("seat").wait(HANG).await.unwrap();
    assert!(first.lease().is_lost(), "two holders");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiet_holder_keeps_its_lock_through_a_planned_failover() {
    let pair = Pair::start().await;
    let resolver = Resolver::of("planned.test");
    let ttl = Duration::from_secs(9);
    let config = guarded_config(pair.url("planned.test")).ttl(ttl).max_ttl(6 * ttl);
    let holder = connected(config.server_deadline(ttl / 5)).await;
    let held = holder.lock("seat").wait(HANG).await.unwrap();
    // After a renewal, all connections are open, and quiet for longer than a lookup takes.
    let acquired_until = held.lease().valid_until();
    eventually(HANG, "a renewal", async || held.lease().valid_until() > acquired_until).await;
    let first_end = held.lease().valid_until();

    pair.replica.promote().await;
    pair.primary.run(&["REPLICAOF", "127.0.0.1", &pair.replica.port().to_string()]).await;
    resolver.answer(Reply::OneOf(&[REPLICA]));
    eventually(HANG, "a renewal, or the end of the lock", async || {
        held.lease().is_lost() || held.lease().valid_until() > first_end + ttl / 2
    })
    .await;
    assert!(!held.lease().is_lost());
}

#[tokio::test]
async fn a_primary_that_is_cut_off_at_an_ip_address_allows_a_second_lock_and_is_warned_of_once() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let pair = Pair::start().await;
    let holder = connected(pair.config(&PRIMARY.to_string()).pool_size(3)).await;
    let resolver = Resolver::of("follows.test");
    let rival = pair.process("follows.test").await;

    for key in 0..30 {
        holder.lock(format!("each lane {key}")).wait(HANG).await.unwrap().release().await;
    }

    assert_eq!(log.lines("may hide its failover").len(), 1, "{}", log.text());
    assert!(is_warned_of(holder.config()).await);
    assert!(!is_warned_of(rival.config()).await);

    pair.replica.promote().await;
    resolver.answer(Reply::OneOf(&[REPLICA]));
    let _second = eventually(HANG, "a lock of the new primary", async || {
        let guard = rival.try_lock("seat").await.ok()?;
        pair.replica.get("seat").await.map(|_| guard)
    })
    .await;
    holder.lock("seat").wait(HANG).await.unwrap().release().await;
}

/// Whether `redlock doctor` shows the warning.
async fn is_warned_of(config: &redlock_core::Config) -> bool {
    has_fact(config, "cut-off primary").await
}

async fn has_fact(config: &redlock_core::Config, fact: &str) -> bool {
    let facts = eventually(HANG, "the facts of the server", async || {
        KeyReader::connect(config).await.remove(0).remove(0)?.facts(config).await
    });
    facts.await.iter().any(|(name, _)| *name == fact)
}

/// If DNS takes longer than the time that is left, two processes can hold one lock.
#[tokio::test]
async fn a_max_ttl_that_leaves_dns_less_than_ten_seconds_is_warned_of_behind_a_name_with_a_replica()
{
    own_process!();
    let log = Log::listen(Level::WARN);
    let pair = Pair::without_replication().await;
    let _resolver = Resolver::of("short.test");
    let config = |host: &str, max_ttl| {
        let config = redlock_core::Config::servers(pair.url(host)).key_prefix("");
        config.max_ttl(Duration::from_secs(max_ttl)).server_deadline(Duration::from_secs(4))
    };
    let warns =
        async |config: ConfigBuilder| has_fact(&config.build().unwrap(), "time for DNS").await;

    assert!(!warns(config("short.test", 10)).await);

    pair.replica.follow(pair.primary.port()).await;
    for (max_ttl, is_short) in [(10, true), (18, true), (19, false), (30, false)] {
        assert_eq!(warns(config("short.test", max_ttl)).await, is_short, "{max_ttl}");
    }
    assert!(!warns(config(&PRIMARY.to_string(), 10)).await);
    assert!(!warns(config("short.test", 10).safety(Safety::Plain)).await);

    let _processes = (
        connected(config("short.test", 10).pool_size(3)).await,
        connected(config("short.test", 30)).await,
    );
    assert_eq!(log.lines("Raise max_ttl to 19s").len(), 1, "{}", log.text());
    pair.primary.config_set("min-replicas-to-write", "1").await;
    assert!(!warns(config("short.test", 10)).await);
}

#[tokio::test]
async fn localhost_is_warned_of_unless_the_primary_has_no_replica_or_needs_one_to_write() {
    let pair = Pair::without_replication().await;
    let url = format!("redis://LocalHost:{}", pair.primary.port());
    let config = plain_config([url]).build().unwrap();

    assert!(!is_warned_of(&config).await);

    pair.replica.follow(pair.primary.port()).await;
    assert!(is_warned_of(&config).await);

    pair.primary.config_set("min-replicas-to-write", "1").await;
    assert!(!is_warned_of(&config).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_connections_follow_the_name_of_a_server_that_gets_its_replica_later() {
    let follows = async |host: &str, config: fn([String; 1]) -> ConfigBuilder| {
        let pair = Pair::without_replication().await;
        let resolver = Resolver::of(host);
        let redlock = connected(config(pair.url(host))).await;
        // A renewed lock opens the standby, and a request that waits for another process opens the
        // watcher.
        let _held = redlock.lock("held").wait(HANG).await.unwrap();
        pair.primary.set_foreign("foreign", "another process", LONG_TTL).await;
        let waiting = tokio::spawn(redlock.lock("foreign").wait(LONG_TTL).into_future());
        let open = || pair.relay.connections();
        eventually(HANG, "lane, standby and watcher", async || open() == 3).await;

        pair.replica.follow(pair.primary.port()).await;
        pair.replica.promote().await;
        resolver.answer(Reply::OneOf(&[REPLICA]));
        eventually(HANG, "all connections to leave", async || {
            let _answered_or_not = redlock.inspect("held").await;
            open() == 0
        })
        .await;
        waiting.abort();
    };
    tokio::join!(
        follows("later-guarded.test", guarded_config),
        follows("later-plain.test", plain_config)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_connection_counts_no_vote_of_a_server_that_got_a_replica_and_was_replaced() {
    let refuses = async |host: &str, safety, extends: bool, forgets_replica: bool| {
        let pair = Pair::without_replication().await;
        let resolver = Resolver::of(host);
        let idle = connected(guarded_config(pair.url(host)).safety(safety)).await;
        let held = idle.lock("held").renew(false).wait(HANG).await.unwrap();
        let idle_since = Instant::now();

        pair.replica.follow(pair.primary.port()).await;
        pair.replica.promote().await;
        resolver.answer(Reply::OneOf(&[REPLICA]));
        for key in ["held", "seat"] {
            pair.replica.set_foreign(key, "another process", LONG_TTL).await;
        }
        if forgets_replica {
            pair.primary.config_set("repl-backlog-ttl", "1").await;
        }
        // A connection relies for two seconds on an answer of the resolver.
        eventually(HANG, "the old primary to be alone", async || {
            let info: String = pair.primary.try_run("INFO replication").await.unwrap();
            let alone =
                if forgets_replica { "repl_backlog_active:0" } else { "connected_slaves:0" };
            info.contains(alone) && idle_since.elapsed() > Duration::from_secs(2)
        })
        .await;
        let is_granted = if extends {
            held.extend(LONG_TTL).await.is_ok()
        } else {
            idle.try_lock("seat").await.is_ok()
        };
        assert!(!is_granted, "two holders at {host}");
    };
    tokio::join!(
        refuses("idle-guarded.test", Safety::Guarded, false, false),
        refuses("idle-guarded-extension.test", Safety::Guarded, true, false),
        refuses("idle-plain.test", Safety::Plain, false, false),
        refuses("idle-plain-extension.test", Safety::Plain, true, false),
        refuses("idle-for-long.test", Safety::Plain, false, true),
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_replica_a_resolver_that_is_down_and_rotating_addresses_interrupt_no_lock() {
    needs(Optional::Redis7); // Redis 6.2 names no subcommands
    let goes_on = async |host: &str, reply| {
        let pair = Pair::start().await;
        let resolver = Resolver::of(host);
        let redlock = connected(guarded_config(pair.url(host))).await;
        all_vote(&redlock).await;
        let handshakes = async || pair.primary.command_stats().await["client|id"];
        let before = handshakes().await;
        let lookups = resolver.lookups();
        // New connections to an unknown name fail, so only the replica proves that it has not taken
        // over.
        if host != "unknown.test" {
            pair.replica.kill();
        }
        resolver.answer(reply);
        // Longer than one lookup is trusted.
        let end = Instant::now() + Duration::from_secs(4);
        eventually(HANG, host, async || {
            redlock.try_lock("seat").renew(false).await.unwrap().release().await;
            Instant::now() > end && resolver.lookups() > lookups
        })
        .await;
        assert_eq!(handshakes().await, before, "{host}");
        resolver.answer(Reply::OneOf(&[PRIMARY]));
    };
    tokio::join!(
        goes_on("steady.test", Reply::OneOf(&[PRIMARY])),
        goes_on("rotating.test", Reply::OneOf(&[ALIAS, PRIMARY])),
        goes_on("hanging.test", Reply::Hang),
        goes_on("failing.test", Reply::Error("Temporary failure in name resolution")),
        goes_on("unknown.test", Reply::Error("Name or service not known")),
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_to_the_last_known_address_ends_when_the_resolver_names_another_server() {
    let pair = Pair::without_replication().await;
    let resolver = Resolver::of("returns.test");
    let _first = connected(plain_config(pair.url("returns.test"))).await;
    resolver.answer(Reply::Error("Temporary failure in name resolution"));
    let before = resolver.lookups();
    eventually(HANG, "a lookup without an answer", async || resolver.lookups() > before).await;
    let second = connected(plain_config(pair.url("returns.test"))).await;

    resolver.answer(Reply::OneOf(&[REPLICA]));

    eventually(HANG, "a lock of the other server", async || {
        let _guard = second.try_lock("seat").await.ok()?;
        pair.replica.get("seat").await
    })
    .await;
}
