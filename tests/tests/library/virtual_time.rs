//! How long things take, on simulated servers and with paused time, so that a busy machine changes
//! nothing.
//!
//! The tests on real servers check the states of the same events.

use std::time::Duration;

use redlock_core::Redlock;
use redlock_core::config::ConfigBuilder;
use redlock_core::locks::LostReason;
use redlock_core::testing::{Cluster, SimulatedServer};
use redlock_tests::HANG;
use tokio::time::{Instant, sleep, timeout};

const MAX_TTL: Duration = Duration::from_secs(6);

/// For the clock drift, and to notice a change and connect.
const MOMENT: Duration = Duration::from_millis(500);

fn settings(config: ConfigBuilder) -> ConfigBuilder {
    config.ttl(MAX_TTL).max_ttl(MAX_TTL)
}

async fn time_without_locks(redlock: &Redlock) -> Duration {
    let began = Instant::now();
    loop {
        if let Ok(guard) = redlock.try_lock("order").await {
            let time = began.elapsed();
            guard.release().await;
            return time;
        }
        assert!(began.elapsed() < 10 * MAX_TTL, "no lock");
        // Every attempt costs real time.
        sleep(MOMENT / 10).await;
    }
}

/// The time without locks after an event on all servers, for one server and for three.
async fn times_after(
    event: fn(&SimulatedServer),
    set: fn(ConfigBuilder) -> ConfigBuilder,
) -> Vec<Duration> {
    let mut times = Vec::new();
    for servers in [1, 3] {
        let cluster = Cluster::new(servers);
        let redlock = cluster.redlock_with(set).unwrap();
        time_without_locks(&redlock).await;
        cluster.servers().for_each(|server| event(&server));
        times.push(time_without_locks(&redlock).await);
    }
    times
}

#[track_caller]
fn is_one_quarantine(time: Duration) {
    assert!(time >= MAX_TTL && time < MAX_TTL + MOMENT, "{time:?}");
}

#[tokio::test(start_paused = true)]
async fn a_restart_a_flush_or_a_failover_of_all_servers_costs_one_max_ttl() {
    let events: [fn(&SimulatedServer); 4] = [
        SimulatedServer::restart,
        SimulatedServer::restart_empty,
        SimulatedServer::flush,
        SimulatedServer::fail_back,
    ];
    for event in events {
        times_after(event, settings).await.into_iter().for_each(is_one_quarantine);
    }
}

#[tokio::test(start_paused = true)]
async fn a_backup_or_a_restart_of_durable_servers_costs_only_a_moment() {
    let backup = times_after(SimulatedServer::back_up, settings).await;
    let restart = times_after(SimulatedServer::restart, |set| settings(set).durable(true)).await;
    assert!(backup.iter().chain(&restart).all(|time| *time < MOMENT), "{backup:?}, {restart:?}");
}

#[tokio::test(start_paused = true)]
async fn a_larger_epoch_costs_one_max_ttl() {
    let cluster = Cluster::new(3);
    time_without_locks(&cluster.redlock_with(settings).unwrap()).await;
    let new = cluster.redlock_with(|config| settings(config).epoch(1)).unwrap();
    is_one_quarantine(time_without_locks(&new).await);
}

#[tokio::test(start_paused = true)]
async fn an_empty_server_and_its_service_need_one_short_max_ttl() {
    let cluster = Cluster::new(1);
    let max_ttl = Duration::from_secs(2);
    let service = || cluster.redlock_with(|config| config.max_ttl(max_ttl)).unwrap();

    // The first client of a cluster opens its servers.
    service().shutdown(HANG).await;
    cluster.server(0).restart_empty();
    let time = time_without_locks(&service()).await;

    assert!(time >= max_ttl && time < max_ttl + MOMENT, "{time:?}");
}

#[tokio::test(start_paused = true)]
async fn a_loss_is_reported_when_the_validity_ends_and_before_the_keys_expire() {
    let silences: [fn(&SimulatedServer); 3] = [
        SimulatedServer::pause,
        |server| server.lose_requests(true),
        |server| server.lose_replies(true),
    ];
    for silence in silences {
        let cluster = Cluster::new(3);
        let redlock = cluster.redlock_with(settings).unwrap();
        let guard = redlock.lock("order").await.unwrap();
        // Between two renewals, so that none is in flight.
        sleep(MAX_TTL * 3 / 4).await;
        let began = Instant::now();
        let validity = guard.remaining();

        cluster.servers().for_each(|server| silence(&server));

        assert_eq!(timeout(HANG, guard.lost()).await.unwrap(), LostReason::Expired);
        // Timers count whole milliseconds.
        let elapsed = began.elapsed();
        assert!(elapsed <= validity + Duration::from_millis(2), "{elapsed:?} of {validity:?}");
        assert!(cluster.servers().all(|server| server.holder("order").is_some()));
    }
}
