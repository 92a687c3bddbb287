//! The log of an outage has one warning when it begins and one line when it ends, but none per
//! request.

use std::time::Duration;

use bb8_redis::RedisConnectionManager;
use bb8_redis::bb8::Pool;
use redlock_core::config::{CheckPolicy, ConfigBuilder, Safety, ServerCheck};
use redlock_core::{Config, ErrorKind, Redlock};
use redlock_tests::{Fleet, HANG, Log, eventually, own_process};
use tracing::Level;

const BEGINS: &str = "WARN redlock_core::node::lane::outage_log: server is unavailable";
const ENDS: &str = "INFO redlock_core::node::lane::outage_log: server is available again";

/// The lines about `event`, one for each of the affected servers.
fn of_each(log: &Log, event: &str, servers: usize) -> Result<Vec<String>, String> {
    let lines = log.lines(event);
    assert!(lines.len() <= servers, "more than one for a server:\n{}", log.text());
    if lines.len() == servers { Ok(lines) } else { Err(log.text()) }
}

fn settings(fleet: &Fleet) -> ConfigBuilder {
    Config::servers(fleet.urls())
        .key_prefix("")
        .ttl(Duration::from_secs(6))
        .server_deadline(Duration::from_secs(2))
        .reconnection_interval(Duration::from_millis(5), Duration::from_millis(20))
        .pool_size(4)
}

/// Requests many locks while none is available.
async fn request_unavailable_locks(redlock: &Redlock) {
    for number in 0..50 {
        let error = redlock.try_lock(format!("order:{number}")).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Locks until the log reports the end of the outage for this many servers.
async fn wait_for_the_end(log: &Log, redlock: &Redlock, servers: usize) -> Vec<String> {
    eventually(HANG, "the end of the outage in the log", async || {
        for number in 0..16 {
            if let Ok(guard) = redlock.try_lock(format!("order:{number}")).await {
                guard.release().await;
            }
        }
        of_each(log, ENDS, servers)
    })
    .await
}

#[tokio::test]
async fn an_outage_logs_one_warning_per_server_and_one_line_at_its_end() {
    own_process!();
    let log = Log::listen(Level::INFO);
    let fleet = Fleet::start(3).await;
    let redlock = Redlock::new(settings(&fleet).safety(Safety::Plain).build().unwrap());

    for number in 0..16 {
        redlock.lock(format!("order:{number}")).await.unwrap().release().await;
    }
    fleet.kill(0);
    fleet.kill(1);
    eventually(HANG, "two servers to be missed", async || {
        let error = redlock.try_lock("order").await.err().ok_or("locked")?;
        if error.is_unavailable() { Ok(()) } else { Err("contended") }
    })
    .await;
    request_unavailable_locks(&redlock).await;
    let begun = of_each(&log, BEGINS, 2).unwrap();
    assert!(begun.iter().all(|line| line.contains("cause=")), "{begun:?}");

    fleet.restart(0).await;
    fleet.restart(1).await;
    for line in wait_for_the_end(&log, &redlock, 2).await {
        let refused = line.rsplit_once("refused=").unwrap().1;
        assert!(refused.trim().parse::<usize>().unwrap() >= 50, "{line}");
    }

    assert_eq!(log.lines(BEGINS), begun);
    assert_eq!(log.text().lines().count(), 4, "{}", log.text());
}

#[tokio::test]
async fn a_quarantine_logs_one_line_per_server_with_its_reason_and_one_at_its_end() {
    own_process!();
    let log = Log::listen(Level::INFO);
    let fleet = Fleet::start(3).await;
    // All requests below have to end within the quarantine. A server that is late must not count as
    // an outage.
    let ttl = Duration::from_secs(12);
    let settings = settings(&fleet).ttl(ttl).max_ttl(ttl).server_deadline(Duration::from_secs(5));
    let redlock = Redlock::new(settings.build().unwrap());

    let error = eventually(HANG, "all servers to answer", async || {
        let error = redlock.try_lock("order").await.unwrap_err();
        if error.is_quarantined() { Ok(error) } else { Err(error.to_string()) }
    })
    .await;
    assert!(error.to_string().contains("servers are in quarantine"), "{error}");

    request_unavailable_locks(&redlock).await;
    const QUARANTINE: &str =
        "INFO redlock_core::quarantine::state::events: server is in quarantine";
    const OPEN: &str = "INFO redlock_core::quarantine::state::events: server votes again";
    // Two servers are enough for the error above.
    let begun =
        eventually(HANG, "all three quarantines", async || of_each(&log, QUARANTINE, 3)).await;

    assert!(
        begun.iter().all(|line| line.contains("reason=it was never used by this")),
        "{begun:?}"
    );

    let open = eventually(HANG, "the servers to vote", async || of_each(&log, OPEN, 3)).await;
    assert!(open.iter().all(|line| line.contains("counters=\"set by the clock\"")), "{open:?}");
    assert!(open.iter().all(|line| line.contains("is over, so it can grant locks")), "{open:?}");
    assert_eq!(log.text().lines().count(), 6, "{}", log.text());
    redlock.try_lock("order").await.unwrap().release().await;
}

/// The variables `REDLOCK_…` do not count for a pool.
#[tokio::test]
async fn the_cure_for_a_long_quarantine_also_fits_a_pool() {
    own_process!();
    let log = Log::listen(Level::INFO);
    let fleet = Fleet::start(1).await;
    let manager = RedisConnectionManager::new(fleet[0].url()).unwrap();
    let config = Config::servers([Pool::builder().build_unchecked(manager)]).key_prefix("");
    let _redlock = Redlock::new(config.build().unwrap());
    let begun = async || of_each(&log, "server is in quarantine", 1);

    let begun = eventually(HANG, "the quarantine", begun).await;

    assert!(begun[0].contains("ConfigBuilder::max_ttl"), "{begun:?}");
}

#[tokio::test]
async fn a_failed_server_check_logs_one_warning_per_server() {
    own_process!();
    let log = Log::listen(Level::INFO);
    let fleet = Fleet::start(1).await;
    let settings = settings(&fleet).safety(Safety::Plain);
    let settings = settings.check(ServerCheck::Persistence, CheckPolicy::Warn);
    let redlock = Redlock::new(settings.build().unwrap());

    for round in 0..5 {
        for number in 0..16 {
            eventually(HANG, "a lock", async || redlock.try_lock(format!("order:{number}")).await)
                .await
                .release()
                .await;
        }
        let mut kill = redis::cmd("CLIENT");
        kill.arg("KILL").arg("USER").arg("default");
        let killed: i64 = kill.query_async(&mut fleet[0].connection().await).await.unwrap();

        assert!(killed > 0, "no client was connected in round {round}");
    }

    assert_eq!(log.lines("server check failed").len(), 1, "{}", log.text());
}

#[tokio::test]
async fn errors_after_a_shutdown_are_not_reported_as_an_outage() {
    own_process!();
    let log = Log::listen(Level::INFO);
    let fleet = Fleet::start(3).await;
    let redlock = Redlock::new(settings(&fleet).safety(Safety::Plain).build().unwrap());
    let mut held = Vec::new();

    for number in 0..16 {
        held.push(redlock.lock(format!("order:{number}")).await.unwrap());
    }
    let token = &held[0].token().clone();
    drop(held);
    // A busy machine may have lost a connection.
    let before = log.text();
    redlock.shutdown(HANG).await;
    let errors = [
        redlock.try_lock("order").await.unwrap_err(),
        redlock.inspect("order").await.unwrap_err(),
        redlock.ready().await.unwrap_err(),
        redlock.extend("order", token, Duration::from_secs(6)).await.unwrap_err(),
        redlock.unlock("order", token).await.unwrap_err(),
    ];

    for error in errors {
        assert!(error.is_closed() && !error.is_unavailable(), "{error}");
    }
    assert_eq!(log.text(), before);
}
