//! Each outage and each quarantine that can't end gets one warning, on simulated servers in virtual
//! time.

use std::time::Duration;

use redlock_core::testing::Cluster;
use redlock_core::{Guard, Redlock};
use redlock_tests::{Log, own_process};
use tokio::time::sleep;
use tracing::Level;

const SECOND: Duration = Duration::from_secs(1);
const UNAVAILABLE: &str = "server is unavailable";
const OVERDUE: &str =
    "WARN redlock_core::supervisor::overdue: the quarantine of a server is overdue";

/// Holds a lock as a lone leader does: the process sends renewals, and no further acquisition.
async fn lead(cluster: &Cluster) -> Guard {
    cluster.redlock().lock("leader").await.unwrap()
}

async fn stall(cluster: &Cluster, duration: Duration) {
    cluster.server(0).pause();
    sleep(duration).await;
    cluster.heal();
}

async fn connected(cluster: &Cluster) -> Redlock {
    let redlock = cluster.redlock();
    redlock.lock("order").await.unwrap().release().await;
    sleep(SECOND).await;
    redlock
}

/// Restarts a server without its data, and lets the client notice that.
async fn restart_empty(cluster: &Cluster, server: usize, redlock: &Redlock) {
    cluster.server(server).restart_empty();
    sleep(SECOND).await;
    drop(redlock.try_lock("order").await);
}

#[tokio::test(start_paused = true)]
async fn a_process_that_only_renews_its_lock_warns_of_each_outage() {
    own_process!();
    let log = Log::listen(Level::INFO);
    let cluster = Cluster::new(3);
    let _guard = lead(&cluster).await;

    for outages in 1..=3 {
        stall(&cluster, 5 * SECOND).await;
        sleep(61 * SECOND).await;
        assert_eq!(log.lines(UNAVAILABLE).len(), outages, "{}", log.text());
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_that_stays_down_or_flaps_gets_one_warning_for_a_cause() {
    own_process!();
    let log = Log::listen(Level::INFO);
    let cluster = Cluster::new(3);
    let _guard = lead(&cluster).await;

    // The long stall comes last, because the holder then restores its key, which ends the outage.
    for seconds in [5, 5, 5, 150] {
        stall(&cluster, seconds * SECOND).await;
        sleep(40 * SECOND).await;
    }

    assert_eq!(log.lines("no connection within").len(), 1, "{}", log.text());
}

#[tokio::test(start_paused = true)]
async fn each_quarantine_that_can_not_end_gets_one_warning() {
    own_process!();
    let log = Log::listen(Level::INFO);
    let cluster = Cluster::new(3);
    let redlock = connected(&cluster).await;

    for earlier in 0..2 {
        cluster.server(0).pause();
        restart_empty(&cluster, 1, &redlock).await;
        sleep(35 * SECOND).await;
        assert_eq!(log.lines(OVERDUE).len(), earlier, "{}", log.text());

        for seconds in [10, 70] {
            sleep(seconds * SECOND).await;
            assert_eq!(log.lines(OVERDUE).len(), earlier + 1, "{}", log.text());
        }
        assert!(log.lines(OVERDUE)[earlier].contains("`redlock doctor`"));

        cluster.heal();
        sleep(10 * SECOND).await;
        assert!(cluster.server(1).votes());
    }
}

#[tokio::test(start_paused = true)]
async fn a_quarantine_is_overdue_if_it_waits_for_a_server_that_keeps_restarting() {
    own_process!();
    let log = Log::listen(Level::INFO);
    let cluster = Cluster::new(3);
    let redlock = connected(&cluster).await;

    restart_empty(&cluster, 0, &redlock).await;
    for _ in 0..6 {
        restart_empty(&cluster, 1, &redlock).await;
        sleep(20 * SECOND).await;
    }

    assert!(!cluster.server(0).votes());
    assert_eq!(log.lines(OVERDUE).len(), 1, "{}", log.text());
}

/// The first of two quarantines ends only with the second one.
#[tokio::test(start_paused = true)]
async fn a_quarantine_that_ends_by_itself_is_not_overdue() {
    own_process!();
    let log = Log::listen(Level::INFO);

    for (servers, restarted, apart) in [(1, 1, 0), (3, 1, 0), (3, 3, 0), (3, 2, 25), (5, 3, 12)] {
        let cluster = Cluster::new(servers);
        let redlock = connected(&cluster).await;
        for server in 0..restarted {
            restart_empty(&cluster, server, &redlock).await;
            sleep(apart * SECOND).await;
        }
        sleep(100 * SECOND).await;

        assert!(cluster.servers().all(|server| server.votes()));
        assert!(log.lines(OVERDUE).is_empty(), "{}", log.text());
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_that_fails_during_its_quarantine_is_only_unavailable() {
    own_process!();
    let log = Log::listen(Level::INFO);
    let cluster = Cluster::new(3);
    let redlock = connected(&cluster).await;

    restart_empty(&cluster, 0, &redlock).await;
    stall(&cluster, 100 * SECOND).await;
    sleep(20 * SECOND).await;

    assert!(!log.lines(UNAVAILABLE).is_empty());
    assert!(log.lines(OVERDUE).is_empty(), "{}", log.text());
}
