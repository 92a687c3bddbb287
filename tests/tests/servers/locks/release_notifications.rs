//! A task that waits for a lock of another process is notified when the key is free. It also polls
//! occasionally.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use redis::cmd;
use redlock_core::config::{ConfigBuilder, Safety, WakeUp};
use redlock_core::{ErrorKind, Guard, LockError, Redlock};
use redlock_tests::{
    Command, FakeServer, Fleet, HANG, LONG_TTL, Optional, RedisServer, Reply, ServerOptions,
    all_answer, all_vote, eventually, in_step_with, needs, plain_config, provision,
};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// The retry interval. Without a notification no waiter sends another attempt during a test.
const NEVER: Duration = Duration::from_secs(36_000);

/// This deadline is a claim: after a minute, an idle watcher ends and a refused one tries again.
const WITHIN_A_MINUTE: Duration = Duration::from_secs(55);

const FOREIGN: &str = "foreign:00112233445566778899aabbccddeeff";

fn settings(urls: Vec<String>) -> ConfigBuilder {
    plain_config(urls).retry_interval(NEVER, NEVER)
}

/// A client that is connected to every server. If an attempt fails because it is not, the next one
/// comes after `NEVER`.
async fn redlock(fleet: &Fleet) -> Redlock {
    let redlock = Redlock::new(settings(fleet.urls()).build().unwrap());
    all_answer(&redlock).await;
    redlock
}

type Waiting = JoinHandle<Result<Guard, LockError>>;

fn wait(redlock: &Redlock) -> Waiting {
    tokio::spawn(redlock.lock("order").wait(NEVER).into_future())
}

async fn acquired(waiting: Waiting) -> Guard {
    timeout(HANG, waiting).await.expect("the waiter is notified").unwrap().unwrap()
}

/// A number from the INFO of a server.
async fn number(server: &RedisServer, field: &str) -> u64 {
    let mut redis = server.connection().await;
    let info: String = cmd("INFO").arg("everything").query_async(&mut redis).await.unwrap();
    let line = info.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    line.unwrap_or_else(|| panic!("no {field}")).trim().parse().unwrap()
}

/// The server that watches the key for a waiter, once there is one.
async fn watched(fleet: &Fleet) -> usize {
    eventually(HANG, "a server to be watched", async || {
        for (i, server) in fleet.iter().enumerate() {
            if number(server, "tracking_total_keys").await > 0 {
                return Some(i);
            }
        }
        None
    })
    .await
}

async fn watching(fleet: &Fleet) -> u64 {
    let mut sum = 0;
    for server in fleet.iter().filter(|server| server.is_running()) {
        sum += number(server, "tracking_clients").await;
    }
    sum
}

async fn foreign_lock(fleet: &Fleet) {
    for server in fleet {
        server.set_foreign("order", FOREIGN, Duration::from_secs(600)).await;
    }
}

async fn foreign_release(fleet: &Fleet) {
    for server in fleet {
        server.delete("order").await;
    }
}

#[tokio::test]
async fn a_waiter_is_notified_of_a_release_by_another_process() {
    let fleet = Fleet::start(3).await;
    for safety in [Safety::Plain, Safety::Guarded] {
        let make = || Redlock::new(settings(fleet.urls()).safety(safety).build().unwrap());
        let first = make();
        let second = make();
        provision(&first).await;
        all_vote(&second).await;
        let guard = first.lock("order").await.unwrap();
        let waiting = wait(&second);
        watched(&fleet).await;
        drop(guard);
        let guard = acquired(waiting).await;
        let waiting = wait(&first);
        watched(&fleet).await;
        guard.release().await;
        acquired(waiting).await.release().await;
    }
}

#[tokio::test]
async fn a_waiter_is_notified_of_a_release_by_another_library() {
    let fleet = Fleet::start(3).await;
    foreign_lock(&fleet).await;
    let redlock = redlock(&fleet).await;
    let waiting = wait(&redlock);

    watched(&fleet).await;
    foreign_release(&fleet).await;
    drop(acquired(waiting).await);
}

/// The key expires earlier than its holder reported.
#[tokio::test]
async fn a_waiter_is_notified_when_a_lock_expires() {
    let fleet = Fleet::start(3).await;
    foreign_lock(&fleet).await;
    let redlock = redlock(&fleet).await;
    let waiting = wait(&redlock);

    watched(&fleet).await;
    for server in &fleet {
        server.set_foreign("order", FOREIGN, Duration::from_millis(50)).await;
    }
    drop(acquired(waiting).await);
}

/// The key on one server during an attempt.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Key {
    Free,
    /// It denies the attempt, and is gone before the attempt asks for the holder.
    Vanishes,
    /// It stays, like the leftover of a release that has missed this server.
    Stays,
}

/// No change of the key is left to report, so the waiter has to find out that the key is free.
#[tokio::test]
async fn a_waiter_tries_again_if_the_key_has_vanished_during_its_attempt() {
    use Key::{Free, Stays, Vanishes};
    let layouts: [&[Key]; 5] = [
        &[Vanishes],
        &[Vanishes; 3],
        &[Free, Vanishes, Vanishes],
        &[Free, Vanishes, Stays],
        &[Vanishes, Vanishes, Stays],
    ];
    for keys in layouts {
        for safety in [Safety::Plain, Safety::Guarded] {
            let fleet = Fleet::start(keys.len()).await;
            let mut fakes = Vec::new();
            for (server, key) in fleet.iter().zip(keys) {
                if *key == Stays {
                    server.set_foreign("order", FOREIGN, LONG_TTL).await;
                }
                let denies = AtomicBool::new(*key == Vanishes);
                fakes.push(FakeServer::in_front_of(server, move |command| {
                    let is_attempt = command.name() == "SET" && command.args()[0] == "order";
                    (is_attempt && denies.swap(false, Ordering::Relaxed)).then_some(Reply::Nil)
                }));
            }
            let config = settings(fakes.iter().map(FakeServer::url).collect()).safety(safety);
            let redlock = Redlock::new(config.build().unwrap());
            provision(&redlock).await;
            all_vote(&redlock).await;

            let locked = timeout(HANG, wait(&redlock)).await;

            assert_matches!(locked, Ok(Ok(Ok(_))), "{keys:?}, {safety:?}");
        }
    }
}

#[tokio::test]
async fn with_polling_no_waiter_is_notified() {
    let fleet = Fleet::start(3).await;
    foreign_lock(&fleet).await;
    let redlock = Redlock::new(settings(fleet.urls()).wake_up(WakeUp::Poll).build().unwrap());
    all_answer(&redlock).await;
    fleet.reset_stats().await;
    let waiting = wait(&redlock);

    eventually(HANG, "the attempt to fail", async || {
        fleet.commands().await.get("pttl").is_some_and(|asked| *asked >= 3)
    })
    .await;
    foreign_release(&fleet).await;

    assert!(timeout(Duration::from_millis(500), waiting).await.is_err(), "the waiter was notified");
    assert_eq!(watching(&fleet).await, 0);
}

#[tokio::test]
async fn no_key_is_watched_unless_a_task_waits_for_another_process() {
    let fleet = Fleet::start(3).await;
    let redlock = redlock(&fleet).await;

    for _ in 0..10 {
        drop(redlock.lock("order").await.unwrap());
    }
    let guard = redlock.lock("order").await.unwrap();
    assert_eq!(redlock.try_lock("order").await.unwrap_err().kind(), ErrorKind::Contended);

    let waiting = wait(&redlock);
    drop(guard);
    drop(acquired(waiting).await);
    assert_eq!(watching(&fleet).await, 0);
}

#[tokio::test]
async fn a_broken_notification_connection_is_opened_again() {
    let fleet = Fleet::start(3).await;
    foreign_lock(&fleet).await;
    let redlock = redlock(&fleet).await;
    let waiting = wait(&redlock);
    let server = &fleet[watched(&fleet).await];

    let mut redis = server.connection().await;
    let clients: String = cmd("CLIENT").arg("LIST").query_async(&mut redis).await.unwrap();
    let watcher = clients.lines().find(|client| client.contains(" flags=t")).unwrap();
    let id = watcher.split(' ').find_map(|field| field.strip_prefix("id=")).unwrap();
    let killed: i64 =
        cmd("CLIENT").arg("KILL").arg("ID").arg(id).query_async(&mut redis).await.unwrap();
    assert_eq!(killed, 1);

    eventually(WITHIN_A_MINUTE, "another connection", async || {
        let clients: String = cmd("CLIENT").arg("LIST").query_async(&mut redis).await.unwrap();
        clients.lines().any(|c| c.contains(" flags=t") && !c.starts_with(&format!("id={id} ")))
    })
    .await;
    watched(&fleet).await;
    foreign_release(&fleet).await;
    drop(acquired(waiting).await);
}

/// A release during the reconnect is noticed after it.
#[tokio::test]
async fn a_release_without_a_notification_connection_is_noticed_after_the_reconnect() {
    let fleet = Fleet::start(3).await;
    foreign_lock(&fleet).await;
    let redlock = redlock(&fleet).await;
    let waiting = wait(&redlock);

    let i = watched(&fleet).await;
    // The restarted server has lost the key.
    fleet.kill(i);
    for (j, server) in fleet.iter().enumerate() {
        if j != i {
            server.delete("order").await;
        }
    }
    fleet.restart(i).await;
    drop(timeout(WITHIN_A_MINUTE, acquired(waiting)).await.unwrap());
}

#[tokio::test]
async fn a_waiter_polls_servers_without_key_notifications() {
    let fleet = Fleet::start(3).await;
    for reply in [Reply::Ok, Reply::Error("ERR unknown subcommand 'TRACKING'".into())] {
        foreign_lock(&fleet).await;
        let asked = Arc::new(AtomicUsize::new(0));
        let deaf = |server| {
            let asked = Arc::clone(&asked);
            let reply = reply.clone();
            FakeServer::in_front_of(server, move |command: &Command| {
                let is_tracking = command.args().first().is_some_and(|arg| arg == "TRACKING");
                is_tracking.then(|| {
                    asked.fetch_add(1, Ordering::Relaxed);
                    reply.clone()
                })
            })
        };
        let fakes: Vec<_> = fleet.iter().map(deaf).collect();
        let interval = Duration::from_millis(100);
        let urls = fakes.iter().map(FakeServer::url).collect();
        let config = settings(urls).retry_interval(interval, interval).build();
        let waiting = wait(&Redlock::new(config.unwrap()));

        eventually(HANG, "the request for notifications", async || {
            asked.load(Ordering::Relaxed) > 0
        })
        .await;

        assert!(!waiting.is_finished());
        foreign_release(&fleet).await;
        drop(acquired(waiting).await);
    }
}

#[tokio::test]
async fn a_waiter_polls_servers_if_the_user_may_not_use_key_notifications() {
    needs(Optional::Redis7); // Redis 6.2 names no subcommands
    let rights = "+eval +evalsha +script|load +info +time +get +set +del +exists +pexpire +pttl \
                  +hmget +hset +zadd +zscore +zrevrange +hello +auth +ping +select +client|id +client|kill";
    let user = format!("user locker on >s3cret resetchannels ~* -@all {rights}");
    let options: ServerOptions = RedisServer::options().acl(&user);
    let fleet = Fleet::start_with(3, options).await;
    foreign_lock(&fleet).await;
    let url = |server: &RedisServer| format!("redis://locker:s3cret@127.0.0.1:{}/", server.port());
    let interval = Duration::from_millis(100);
    let config = settings(fleet.iter().map(url).collect()).retry_interval(interval, interval);
    let redlock = Redlock::new(config.build().unwrap());
    let waiting = wait(&redlock);

    eventually(HANG, "the attempt to fail", async || {
        let mut redis = fleet[0].connection().await;
        let log: Vec<redis::Value> = cmd("ACL").arg("LOG").query_async(&mut redis).await.unwrap();
        format!("{log:?}").contains("client|tracking")
    })
    .await;
    foreign_release(&fleet).await;
    drop(acquired(waiting).await);
}

/// The pauses of the retries double, so only polls can make that many attempts.
#[tokio::test]
async fn a_waiter_polls_a_server_that_accepts_no_connection_for_notifications() {
    let fleet = Fleet::start(1).await;
    foreign_lock(&fleet).await;
    let config = settings(fleet.urls()).retry_interval(Duration::from_millis(50), NEVER);
    let redlock = Redlock::new(config.build().unwrap());
    all_answer(&redlock).await;
    let redis = fleet[0].connection().await;
    let ask = async |words: &[&str]| {
        cmd(words[0]).arg(&words[1..]).query_async::<String>(&mut redis.clone()).await.unwrap()
    };

    ask(&["CONFIG", "SET", "maxclients", "1"]).await;
    let waiting = wait(&redlock);
    eventually(HANG, "25 attempts", async || {
        let stats = ask(&["INFO", "commandstats"]).await;
        let calls = stats.split(['\n', ',']).find_map(|one| one.strip_prefix("cmdstat_set:calls="));
        calls.unwrap().parse::<u32>().unwrap() >= 25
    })
    .await;
    ask(&["FLUSHALL"]).await;
    drop(acquired(waiting).await);
}

/// Every second, the busy process leaves the key to others for a tenth of a second. In real time,
/// each stall between two of its locks would count as a pause, and start that second again.
#[tokio::test]
async fn a_process_that_polls_gets_a_key_that_another_one_locks_again_and_again() {
    let fleet = Fleet::start(1).await;
    let process =
        || Redlock::new(plain_config(fleet.urls()).wake_up(WakeUp::Poll).build().unwrap());
    let busy = process();
    let other = process();
    all_answer(&busy).await;
    all_answer(&other).await;
    let work = async |redlock: &Redlock, locks: usize| {
        for _ in 0..locks {
            let guard = redlock.lock("order").wait(HANG).await.unwrap();
            sleep(Duration::from_millis(20)).await;
            guard.release().await;
        }
    };

    for round in 0..5 {
        let other_got_the_key = async {
            work(&busy, 20).await;
            tokio::select! {
                () = work(&busy, 150) => false,
                () = work(&other, 1) => true,
            }
        };
        assert!(in_step_with(&fleet, other_got_the_key).await, "round {round}");
    }
}

/// A failed attempt after a notification does not count towards `max_retry`.
#[tokio::test]
async fn a_notified_attempt_that_fails_does_not_count_as_a_retry() {
    let fleet = Fleet::start(5).await;
    foreign_lock(&fleet).await;
    let redlock = Redlock::new(settings(fleet.urls()).max_retry(1).build().unwrap());
    all_answer(&redlock).await;

    let waiting: Waiting = tokio::spawn(redlock.lock("order").into_future());
    for round in 0..4 {
        let server = &fleet[watched(&fleet).await];
        let asked = async || server.command_stats().await.get("set").copied().unwrap_or_default();

        let before = asked().await;
        server.delete("order").await;
        eventually(HANG, "the next attempt", async || asked().await > before).await;
        assert!(!waiting.is_finished(), "round {round}");

        eventually(HANG, "the release of the attempt", async || {
            server.get("order").await.is_none()
        })
        .await;
        server.set_foreign("order", FOREIGN, Duration::from_secs(600)).await;
    }

    watched(&fleet).await;
    foreign_release(&fleet).await;
    drop(acquired(waiting).await);
}

#[tokio::test]
async fn one_waiter_per_process_sends_attempts() {
    let fleet = Fleet::start(3).await;
    foreign_lock(&fleet).await;
    fleet.reset_stats().await;
    let redlock = redlock(&fleet).await;
    let waiting: Vec<_> = (0..50).map(|_| wait(&redlock)).collect();

    watched(&fleet).await;
    let commands = fleet.commands().await;
    assert_eq!(commands["set"], 3, "{commands:?}");

    foreign_release(&fleet).await;
    for waiting in waiting {
        drop(acquired(waiting).await);
    }
}

#[tokio::test]
async fn shutdown_and_drop_end_all_key_notifications() {
    let fleet = Fleet::start(3).await;
    foreign_lock(&fleet).await;
    let closed = redlock(&fleet).await;
    let dropped = redlock(&fleet).await;
    let one = wait(&closed);
    let other = wait(&dropped);

    watched(&fleet).await;
    eventually(HANG, "both to watch", async || watching(&fleet).await == 2).await;
    closed.shutdown(HANG).await;
    assert_eq!(one.await.unwrap().unwrap_err().kind(), ErrorKind::Closed);

    eventually(WITHIN_A_MINUTE, "one to be gone", async || watching(&fleet).await == 1).await;
    other.abort();
    drop(dropped);
    eventually(WITHIN_A_MINUTE, "all to be gone", async || watching(&fleet).await == 0).await;
}

#[tokio::test]
async fn eight_processes_share_a_contended_key_with_few_commands() {
    let fleet = Fleet::start(3).await;
    let interval = Duration::from_millis(50);
    let make = || {
        let config = settings(fleet.urls()).retry_interval(interval, Duration::from_secs(3));
        Redlock::new(config.build().unwrap())
    };
    let processes: Vec<_> = (0..8).map(|_| make()).collect();
    for process in &processes {
        all_answer(process).await;
    }
    fleet.reset_stats().await;
    let clients = processes.iter().flat_map(|process| (0..8).map(move |_| process));

    let clients = clients.map(async |process| {
        let guard = timeout(HANG, process.lock("order").wait(HANG)).await.unwrap().unwrap();
        sleep(Duration::from_millis(5)).await;
        guard.release().await;
    });

    // Waiters poll, so the number of commands depends on the time.
    assert_eq!(in_step_with(&fleet, join_all(clients)).await.len(), 64);
    fleet.eventually_empty(HANG).await;

    let commands = fleet.commands().await;
    let calls = |name: &str| commands.get(name).copied().unwrap_or_default();
    // Scripts read each key that they delete, and set the key in a hand-off.
    let messages = calls("set") + calls("get") - calls("eval");
    assert!(messages <= 64 * 16, "{messages} commands: {commands:?}");
}
