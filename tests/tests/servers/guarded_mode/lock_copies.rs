//! Servers that have evicted keys: each lock has an entry, and works while its key is evicted.

use std::thread;
use std::time::Duration;

use futures_util::future::join_all;
use redlock_core::config::{CheckPolicy, ServerCheck};
use redlock_core::locks::Released;
use redlock_core::{Key, LockError, Redlock};
use redlock_tests::{
    Fleet, HANG, LONG_TTL, Optional, RedisCluster, RedisServer, all_vote, eventually, keep_copies,
    needs, provision,
};
use tokio::time::sleep;

use super::{SHORT, settings};

/// Two processes, and servers that keep entries.
struct Cache<'s> {
    servers: Vec<&'s RedisServer>,
    holder: Redlock,
    rival: Redlock,
}

impl<'s> Cache<'s> {
    async fn on(fleet: &'s Fleet, ttl: Duration) -> Self {
        let process = || Redlock::new(settings(&fleet.urls(), ttl).build().unwrap());
        Self::of(fleet.iter().collect(), process(), process()).await
    }

    async fn of(servers: Vec<&'s RedisServer>, holder: Redlock, rival: Redlock) -> Self {
        provision(&holder).await;
        all_vote(&rival).await;
        keep_copies(servers.iter().copied(), &holder).await;
        all_vote(&rival).await;
        Self { servers, holder, rival }
    }

    async fn evict(&self) {
        join_all(self.servers.iter().map(|server| server.evict_all())).await;
    }

    /// Evicts all keys, and checks that a request is denied because of a holder.
    async fn denies<T, R>(&self, request: impl Fn(&Redlock) -> R)
    where
        R: IntoFuture<Output = Result<T, LockError>>,
    {
        eventually(HANG, "a denial", async || {
            self.evict().await;
            let error = request(&self.rival).await.map(drop).expect_err("a second holder");
            if error.is_contended() { Ok(()) } else { Err(error) }
        })
        .await;
    }

    async fn keeps(&self, key: &str) {
        self.denies(|rival| rival.lock(key).wait(Duration::ZERO)).await;
    }

    async fn follows_each_kind_of_lock(&self) {
        let Self { holder, rival, .. } = self;
        let guard = holder.lock("order").wait(HANG).await.unwrap();
        self.keeps("order").await;
        self.evict().await;
        guard.extend(LONG_TTL).await.unwrap();
        self.evict().await;
        assert_eq!(rival.inspect("order").await.unwrap().holder.as_deref(), Some("guarded"));

        let hand_off = async {
            self.evict().await;
            guard.release().await
        };
        let (next, released) =
            tokio::join!(holder.lock("order").wait(HANG).into_future(), hand_off);
        assert_eq!(released, Released::Released);
        self.keeps("order").await;

        let token = next.unwrap().into_token();
        self.evict().await;
        assert!(rival.is_held_by("order", &token).await.unwrap());
        let token = rival.adopt("order", &token).await.unwrap().into_token();
        self.evict().await;
        rival.extend("order", &token, LONG_TTL).await.unwrap();
        self.evict().await;
        assert_eq!(rival.unlock("order", &token).await.unwrap(), Released::Released);
        rival.lock("order").wait(HANG).await.unwrap().release().await;

        holder
            .lock("job")
            .min_hold(LONG_TTL)
            .wait(HANG)
            .run(async |_| self.evict().await)
            .await
            .unwrap();
        self.keeps("job").await;

        let permit = || holder.lock("pool").permits(2).wait(HANG);
        let _permits = [permit().await.unwrap(), permit().await.unwrap()];
        self.denies(|rival| rival.lock("pool").permits(2).wait(Duration::ZERO)).await;

        let reader = holder.lock("page").read().wait(HANG).await.unwrap();
        self.denies(|rival| rival.lock("page").wait(Duration::ZERO).write()).await;
        reader.release().await;
        let _writer = holder.lock("page").wait(HANG).write().await.unwrap();
        self.denies(|rival| rival.lock("page").read().wait(Duration::ZERO)).await;

        holder.election("leader").run(|_term| self.keeps("leader")).await.unwrap();
    }
}

#[tokio::test]
async fn each_kind_of_lock_outlasts_its_eviction_on_one_server_and_on_three() {
    for servers in [1, 3] {
        Cache::on(&Fleet::start(servers).await, LONG_TTL).await.follows_each_kind_of_lock().await;
    }
}

#[tokio::test]
async fn each_kind_of_lock_outlasts_its_eviction_on_a_cluster() {
    needs(Optional::Redis7);
    let cluster = RedisCluster::start().await;
    let process = || {
        let config =
            redlock_core::Config::servers([cluster.url()]).key_prefix("{app}:").label("guarded");
        Redlock::new(
            config
                .ttl(LONG_TTL)
                .max_ttl(LONG_TTL)
                .server_deadline(super::SERVER_DEADLINE)
                .build()
                .unwrap(),
        )
    };

    let owner = cluster.iter().skip(cluster.owner("{app}:").await).take(1).collect();
    Cache::of(owner, process(), process()).await.follows_each_kind_of_lock().await;
}

#[tokio::test]
async fn the_standby_renews_an_evicted_lock() {
    let fleet = Fleet::start(1).await;
    let cache = Cache::on(&fleet, SHORT).await;

    let guard = cache.holder.lock("order").wait(HANG).await.unwrap();
    cache.evict().await;
    let valid_until = guard.valid_until();
    let deadline = std::time::Instant::now() + HANG;
    // This blocks the runtime of the lock.
    while guard.valid_until() == valid_until {
        assert!(std::time::Instant::now() < deadline, "{:?}", guard.state());
        thread::sleep(Duration::from_millis(10));
    }

    assert!(!guard.is_lost());
    cache.keeps("order").await;
}

#[tokio::test]
async fn an_idle_connection_releases_an_evicted_lock() {
    let fleet = Fleet::start(1).await;
    let process = || Redlock::new(settings(&fleet.urls(), LONG_TTL).pool_size(4).build().unwrap());
    let holder = process();
    let idle = process();
    let keys = (0..16).map(|key| format!("order:{key}"));
    provision(&holder).await;
    for key in keys.clone() {
        idle.lock(key).wait(HANG).await.unwrap().release().await;
    }
    let cache = Cache::of(fleet.iter().collect(), holder, idle).await;

    for key in keys {
        let token = cache.holder.lock(&key).wait(HANG).await.unwrap().into_token();
        cache.evict().await;
        assert_eq!(cache.rival.unlock(&key, &token).await.unwrap(), Released::Released);
    }
}

#[tokio::test]
async fn a_process_that_accepts_evictions_keeps_the_entries_that_others_have_begun() {
    let fleet = Fleet::start(1).await;
    let mut cache = Cache::on(&fleet, LONG_TTL).await;
    let accepting =
        settings(&fleet.urls(), LONG_TTL).check(ServerCheck::Eviction, CheckPolicy::Warn);

    cache.rival = Redlock::new(accepting.build().unwrap());
    for key in ["of the first", "of the second"] {
        let _token = cache.holder.lock(key).wait(HANG).await.unwrap().into_token();
        cache.keeps(key).await;
        (cache.holder, cache.rival) = (cache.rival, cache.holder);
    }
}

#[tokio::test]
async fn a_server_that_is_out_of_memory_extends_and_releases_evicted_locks_and_needs_no_quarantine()
{
    let fleet = Fleet::start(1).await;
    let Cache { holder, rival, .. } = Cache::on(&fleet, LONG_TTL).await;

    let guard = holder.lock("order").wait(HANG).await.unwrap();
    fleet[0].config_set("maxmemory-policy", "volatile-lru").await;
    fleet[0].config_set("maxmemory", "1").await;
    let is_evicted = async || fleet[0].get("order").await.is_none();
    eventually(HANG, "the eviction", is_evicted).await;
    assert!(rival.try_lock("other").await.unwrap_err().to_string().contains("OOM"));

    guard.extend(LONG_TTL).await.unwrap();
    eventually(HANG, "the eviction", is_evicted).await;
    assert_eq!(guard.release().await, Released::Released);

    fleet[0].config_set("maxmemory", "0").await;
    // The wait is shorter than a quarantine.
    rival.lock("order").wait(HANG).await.unwrap().release().await;
}

#[tokio::test]
async fn the_entries_of_crashed_holders_are_dropped_by_the_next_write_of_their_field() {
    let fleet = Fleet::start(1).await;
    let Cache { holder, .. } = Cache::on(&fleet, LONG_TTL).await;
    let copies = async || {
        let record = format!("HVALS {}:node", Key::RESERVED);
        fleet[0]
            .try_run::<Vec<String>>(&record)
            .await
            .unwrap()
            .concat()
            .lines()
            .filter(|line| line.contains(" key "))
            .count()
    };

    // The entries of these keys have the same field.
    for key in ["key 2423", "key 2996", "key 3762"] {
        // Like a crash, `min_hold` leaves the entry to end by itself.
        holder.lock(key).min_hold(SHORT / 6).wait(HANG).run(async |_| ()).await.unwrap();
        assert!(copies().await <= 1, "an entry that has ended is left");
        eventually(HANG, "the end of the lock", async || fleet[0].get(key).await.is_none()).await;
        // An entry can end a millisecond after its key.
        sleep(Duration::from_millis(2)).await;
    }
}

#[tokio::test]
async fn a_server_that_has_not_evicted_gets_no_entries() {
    let server = RedisServer::options().maxmemory(32 << 20, "volatile-lru").start().await;
    let redlock = Redlock::new(settings(&[server.url()], LONG_TTL).build().unwrap());
    provision(&redlock).await;

    let guard = redlock.lock("order").wait(HANG).await.unwrap();
    guard.extend(LONG_TTL).await.unwrap();
    let fields: Vec<String> = server.try_run("HKEYS {redlock}:node").await.unwrap();

    assert!(!fields.concat().contains("entries"), "{fields:?}");
}
