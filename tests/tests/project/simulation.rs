//! Simulated runs. `cargo run --release -p redlock-tests --bin sim -- --seeds N` runs any number of
//! them.

use std::time::Duration;

use redlock_core::internals::CatchUps;
use redlock_core::testing::Cluster;
use redlock_tests::simulation::{Mistake, Outcome, Simulation};
use tokio::time::{Instant, sleep};

fn run(seed: u64, mistake: Option<Mistake>) -> Outcome {
    Simulation { seed, servers: Simulation::servers_of(seed), mistake }.run()
}

#[test]
fn simulated_runs_violate_no_guarantee() {
    let mut holds = 0;
    let mut faults = 0;

    for seed in 0..40 {
        let outcome = run(seed, None);
        assert!(outcome.violations.is_empty(), "seed {seed}: {:#?}", outcome.violations);
        holds += outcome.holds;
        faults += outcome.faults;
    }

    assert!(holds > 500, "{holds} locks, {faults} faults");
    assert!(faults > 3_000, "{holds} locks, {faults} faults");
}

#[test]
fn simulated_runs_end_quarantines_early_and_violate_no_guarantee() {
    let runs =
        (0..).map(|seed| Simulation { seed, servers: Simulation::servers_of(seed), mistake: None });
    let mut early_quarantine_ends = 0;

    for simulation in runs.filter(Simulation::has_outages).take(20) {
        let outcome = simulation.run();
        assert!(outcome.violations.is_empty(), "{simulation:?}: {:#?}", outcome.violations);
        early_quarantine_ends += outcome.early_quarantine_ends;
    }

    assert!(early_quarantine_ends >= 10, "{early_quarantine_ends} quarantines ended early");
}

#[test]
fn simulated_bursts_fill_the_window_and_violate_no_guarantee() {
    let runs =
        (0..).map(|seed| Simulation { seed, servers: Simulation::servers_of(seed), mistake: None });
    let mut widest = 0;

    for simulation in runs.filter(Simulation::has_bursts).take(8) {
        let outcome = simulation.run();
        assert!(outcome.violations.is_empty(), "{simulation:?}: {:#?}", outcome.violations);
        widest = widest.max(outcome.widest_window);
    }

    assert!(widest >= 12, "at most {widest} batches were in flight together");
}

#[test]
fn simulated_full_caches_grant_locks_and_violate_no_guarantee() {
    for servers in [1, 3] {
        let runs = (0..).map(|seed| Simulation { seed, servers, mistake: None });
        let mut holds = 0;
        for simulation in runs.filter(Simulation::has_evictions).take(10) {
            let outcome = simulation.run();
            assert!(outcome.violations.is_empty(), "{simulation:?}: {:#?}", outcome.violations);
            holds += outcome.holds;
        }
        assert!(holds > 200, "{holds} locks on {servers} servers");
    }
}

#[test]
fn simulated_connections_catch_up_across_losses_of_data_and_violate_no_guarantee() {
    let runs =
        (0..).map(|seed| Simulation { seed, servers: Simulation::servers_of(seed), mistake: None });
    let mut catch_ups = CatchUps::default();

    for simulation in runs.filter(Simulation::has_stalls).take(20) {
        let outcome = simulation.run();
        assert!(outcome.violations.is_empty(), "{simulation:?}: {:#?}", outcome.violations);
        catch_ups += outcome.catch_ups;
    }

    println!("{catch_ups:?}");
    let across = [catch_ups.across_flush, catch_ups.across_restart, catch_ups.across_failover];
    assert!(catch_ups.all > 200, "{catch_ups:?}");
    assert!(!across.contains(&0), "{catch_ups:?}");
}

/// Returns the whole seconds until a server votes, for a client that comes 20 s after the loss.
/// `max_ttl` is 30 s.
async fn wait_after(cluster: &Cluster, lose: impl Fn(&Cluster)) -> u64 {
    let connect =
        || cluster.redlock_with(|builder| builder.max_ttl(Duration::from_secs(30))).unwrap();
    let earlier = connect();
    earlier.lock("order").await.unwrap().release().await;
    assert_eq!(earlier.shutdown(Duration::from_secs(1)).await.unreleased, 0);
    lose(cluster);
    sleep(Duration::from_secs(20)).await;
    let began = Instant::now();
    let later = connect();
    later.try_lock("order").await.expect_err("the servers are in quarantine");
    while !cluster.servers().any(|server| server.votes()) && began.elapsed().as_secs() < 60 {
        sleep(Duration::from_millis(10)).await;
    }
    began.elapsed().as_secs()
}

#[tokio::test(start_paused = true)]
async fn a_simulated_quarantine_ends_early_only_if_it_is_dated_and_all_servers_are_fresh() {
    let dated = || {
        let cluster = Cluster::new(3);
        cluster.date_quarantines();
        cluster
    };
    let restart = |cluster: &Cluster| cluster.servers().for_each(|server| server.restart_empty());
    let cluster = dated();
    assert_eq!(wait_after(&cluster, restart).await, 12, "the uptime counts, except for 2 s");
    assert_eq!(cluster.early_quarantine_ends(), 3);

    assert_eq!(wait_after(&Cluster::new(3), restart).await, 30, "the cluster of users");
    let flush_one = |cluster: &Cluster| {
        cluster.server(0).flush();
        cluster.servers().skip(1).for_each(|server| server.restart_empty());
    };
    assert_eq!(wait_after(&dated(), flush_one).await, 30, "one process has granted locks");
    let hide_one = |cluster: &Cluster| {
        restart(cluster);
        cluster.server(0).forget_scripts();
    };
    assert_eq!(wait_after(&dated(), hide_one).await, 30, "one process may have granted locks");
}

#[test]
fn the_same_seed_gives_the_same_simulated_run() {
    for seed in [1, 7, 42] {
        let first = run(seed, None);
        let lines = |outcome: &Outcome| outcome.lines.join("\n");

        assert!(first.lines.len() > 100, "{}", lines(&first));

        let again = run(seed, None);
        assert_eq!(lines(&again), lines(&first), "seed {seed}");
        assert_eq!(again.trace, first.trace);
        assert_ne!(run(seed + 1, None).trace, first.trace);
    }
}

#[test]
fn a_connection_that_is_used_with_a_late_reply_unread_gives_two_holders() {
    let has_two_holders = |seed| {
        let outcome = Simulation { seed, servers: 1, mistake: Some(Mistake::ResumesEarly) }.run();
        outcome.violations.iter().any(|violation| violation.contains("was held by"))
    };
    assert!([127].into_iter().chain(0..200).any(has_two_holders));
}

/// The seed that detected each mistake last is tried first.
#[test]
fn the_simulation_detects_every_deliberate_mistake() {
    let found = |mistake, seed| !run(seed, Some(mistake)).violations.is_empty();
    for (mistake, seed) in Mistake::ALL.into_iter().zip(FOUND_BY) {
        let seed = [seed].into_iter().chain(0..1_000).find(|seed| found(mistake, *seed));
        assert!(
            seed.is_some(),
            "{mistake:?} is not found in 1,000 runs; `sim --mutant` searches more"
        );
    }
}

/// A change of any timing outdates these, and the search then takes minutes. `sim --mutant` prints
/// the new seed.
const FOUND_BY: [u64; Mistake::ALL.len()] =
    [1, 5, 524, 0, 0, 47, 0, 45, 445, 0, 15, 1, 29, 0, 1, 0, 4, 4, 0, 9];
