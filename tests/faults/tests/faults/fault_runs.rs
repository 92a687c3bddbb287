//! Runs the fault injection for a few seconds. `--bin faults` runs it for any time.

use std::convert::identity;
use std::path::Path;
use std::time::Duration;

use redlock_faults::{Kind, Options, Report, Switch, run};
use redlock_tests::{History, check};
use tokio::sync::Semaphore;

/// Each run has a fleet of servers and eight clients, which is enough for a machine with two
/// processors.
static RUNS: Semaphore = Semaphore::const_new(2);

/// Repeats a run with many faults until `is_enough`.
async fn run_until(options: Options, is_enough: impl FnMut(&Report) -> bool) -> Option<Report> {
    let with_many_faults = |options: Options| {
        // Spaced faults take longer.
        let seconds = options.spacing.as_secs().max(2) * 4;
        Options { seconds, every: Duration::from_millis(250), ..options }
    };
    repeat_until(options, with_many_faults, is_enough).await
}

/// Repeats a run until `is_enough`, each time with longer deadlines and another seed. A busy
/// machine may answer too late, and clients with the same seed make the same choices.
async fn repeat_until(
    mut options: Options,
    adjust: impl Fn(Options) -> Options,
    mut is_enough: impl FnMut(&Report) -> bool,
) -> Option<Report> {
    for _ in 0..8 {
        options = adjust(options);
        let _running = RUNS.acquire().await.unwrap();
        let report = run(&options, Path::new(env!("CARGO_BIN_EXE_faults"))).await;
        println!("{report}");
        if is_enough(&report) {
            return Some(report);
        }
        if let Some(folder) = &options.keep {
            std::fs::remove_dir_all(folder.join("history")).unwrap();
        }
        let seed = options.seed + 1;
        options = Options { seed, ..with_longer_deadlines(options) };
    }
    None
}

/// Doubles the TTL and the times that depend on it. Servers have a quarter of the TTL to answer.
fn with_longer_deadlines(options: Options) -> Options {
    let ttl = 2 * options.ttl;
    // Some kinds of faults need a shorter TTL.
    if ttl > Duration::from_secs(5) {
        return options;
    }
    let max_clock_skew = options.max_clock_skew.map(|skew| 2 * skew);
    Options { ttl, max_clock_skew, spacing: 2 * options.spacing, ..options }
}

async fn run_for_a_few_seconds(options: Options) -> Report {
    let few = if !options.spacing.is_zero() { 2 } else { 10 };
    let report = run_until(options, |report| report.exclusion.holds > 0).await;
    let report = report.expect("no lock was acquired");
    assert!(report.fault_count() > few, "hardly any faults");
    report
}

/// Runs with plain Redlock until two clients hold a key. How long that takes depends on the
/// machine.
async fn plain_locks_overlap(options: Options) -> Report {
    let options = Options { guard: Switch::Off, ..options };
    let report = run_until(options, |report| !report.exclusion.overlaps.is_empty()).await;
    report.expect("the checker found no overlap")
}

async fn plain_locks_overlap_under(only: &[Kind]) -> Report {
    plain_locks_overlap(Options { only: only.to_vec(), ..Options::new() }).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_exclude_each_other_under_all_promised_faults() {
    let report = run_for_a_few_seconds(Options::new()).await;
    assert_eq!(report.problems(), Vec::<String>::new());
    assert!(report.tokens.checked >= report.exclusion.holds, "a lock without a token");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_exclude_each_other_under_all_promised_faults_while_keys_move_to_another_group() {
    let report = run_for_a_few_seconds(Options { reshard: true, keys: 6, ..Options::new() }).await;
    assert_eq!(report.problems(), Vec::<String>::new());
}

/// Plain locks have no rules for a resharding.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plain_locks_overlap_while_keys_move_to_another_group() {
    let only = vec![Kind::Cut];
    plain_locks_overlap(Options { reshard: true, keys: 6, only, ..Options::new() }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plain_locks_overlap_when_servers_lose_their_data() {
    let report = plain_locks_overlap_under(&[Kind::Kill, Kind::Flush, Kind::Promote]).await;
    assert_eq!(report.orphans, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_checker_detects_permits_readers_and_leaders_that_are_released_too_early() {
    // With many keys and short holds, few tasks wait for an exclusive lock, and most of them share
    // one soon.
    let hold = Some(Duration::from_millis(100));
    let only = vec![Kind::Cut];
    let options = Options { early_release: true, only, keys: 40, hold, ..Options::new() };

    let mut missing = vec!["#0", "#r", "leader"];

    let complete = run_until(options, |report| {
        let overlaps = &report.exclusion.overlaps;
        missing.retain(|part| !overlaps.iter().any(|overlap| overlap.key.contains(part)));
        missing.is_empty()
    });
    assert!(complete.await.is_some(), "no overlap of {missing:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_saved_run_can_be_checked_again() {
    let folder = tempfile::tempdir().unwrap();
    let keep = Some(folder.path().to_owned());
    let wanted =
        Options { keep, monitor: true, tasks: 8, keys: 40, hot: Some(2), ..Options::new() };

    let report = run_for_a_few_seconds(wanted).await;
    let history = History::read_all(&folder.path().join("history")).unwrap();

    assert_eq!(check(&history), report.exclusion);
    let lines = |name: &str| {
        std::fs::read_to_string(folder.path().join(name)).unwrap().lines().count() as u64
    };
    assert_eq!(lines("faults.jsonl"), report.fault_count() + report.ineffective_faults);
    assert!(lines("unknown-counters.jsonl") > 0, "no server forgot anything");
    assert!(lines("server-0.monitor") > 100);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plain_locks_overlap_when_the_clocks_of_servers_are_set() {
    plain_locks_overlap_under(&[Kind::Clock]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn max_clock_skew_prevents_overlaps_when_the_clocks_of_servers_are_set() {
    let skew = Some(Duration::from_millis(30));
    let one_at_a_time = Duration::from_secs(2);
    let options = Options {
        only: vec![Kind::Clock],
        max_clock_skew: skew,
        spacing: one_at_a_time,
        ..Options::new()
    };

    let report = run_for_a_few_seconds(options).await;

    assert_eq!(report.problems(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_exclude_each_other_when_servers_fail_back_and_counters_are_renamed() {
    let only = vec![Kind::Failback, Kind::RenameCounters];
    let report = run_for_a_few_seconds(Options { only, ..Options::new() }).await;
    assert_eq!(report.problems(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_exclude_each_other_while_an_address_leads_to_two_servers() {
    let report =
        run_for_a_few_seconds(Options { only: vec![Kind::OneName], ..Options::new() }).await;
    assert_eq!(report.problems(), Vec::<String>::new());
}

/// With this seed, the server runs acquisitions after their clients have given up on them. New
/// connections fail right afterwards, and then the run ends.
fn failing_connections_after_a_pause() -> Options {
    let only = vec![Kind::PauseAll, Kind::OneName];
    let every = Duration::from_secs(1);
    Options { servers: 1, only, every, seconds: 2, seed: 717_907, ..Options::new() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_key_is_left_behind_when_connections_fail_after_a_pause() {
    let has_locks = |report: &Report| report.exclusion.holds > 0;
    let report = repeat_until(failing_connections_after_a_pause(), identity, has_locks).await;
    assert_eq!(report.expect("no lock was acquired").problems(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_checker_detects_releases_that_are_lost_when_connections_fail_after_a_pause() {
    // On a busy machine, keys with the usual TTL expire while the clients wait for the server.
    // This is the longest TTL with which they still wait.
    let ttl = Duration::from_secs(10);
    let options = Options { ttl, seconds: 4, seed: 1, ..failing_connections_after_a_pause() };
    let options = Options { lose_releases: true, ..options };
    let is_found_after_both_faults =
        |report: &Report| report.faults.len() == 2 && !report.orphans.is_empty();

    let report = repeat_until(options, identity, is_found_after_both_faults).await;

    assert!(report.is_some(), "the checker found no key that was left behind");
}

/// With this seed, quarantines begin after the end of their faults. Many keys and short holds let
/// processes get tokens in between.
fn late_quarantines() -> Options {
    let only = vec![Kind::RenameCounters, Kind::OneName];
    let every = Duration::from_secs(2);
    let hold = Some(Duration::from_millis(20));
    let seed = 8_877_035_794_828_475;
    Options { servers: 1, only, every, seconds: 12, keys: 40, hold, seed, ..Options::new() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quarantines_that_begin_after_their_faults_explain_tokens_by_the_clock() {
    let report = repeat_until(late_quarantines(), identity, |report| report.tokens.by_clock > 0);
    let report = report.await.expect("no token was ordered by the clock");
    assert_eq!(report.problems(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_checker_detects_a_process_that_keeps_reporting_the_clock_after_one_name() {
    let only = vec![Kind::OneName];
    // Each fault explains one more token of each key, so the run has few faults and few keys.
    let every = Duration::from_secs(4);
    let options = Options { only, every, seconds: 11, keys: 8, ..late_quarantines() };
    let options = Options { repeat_clock: true, ..options };

    let report = repeat_until(options, identity, |report| !report.unexplained.is_empty()).await;

    assert!(report.is_some(), "the checker found no unexplained token");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plain_locks_overlap_when_servers_fail_back() {
    plain_locks_overlap_under(&[Kind::Failback]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_on_one_server_exclude_each_other_during_backups_losses_and_moves() {
    for kind in [Kind::Backup, Kind::FlushUnderWork, Kind::RestartUnnoticed, Kind::MovedName] {
        let options = Options { servers: 1, only: vec![kind], ..Options::new() };
        let report = run_until(options, |report| {
            report.exclusion.holds > 0 && report.faults.contains_key(&kind)
        });
        let report = report.await.expect("no lock was acquired, or no fault had an effect");
        assert_eq!(report.problems(), Vec::<String>::new(), "{kind:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_on_one_server_exclude_each_other_under_all_promised_faults() {
    let report = run_for_a_few_seconds(Options { servers: 1, ..Options::new() }).await;
    assert_eq!(report.problems(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plain_locks_overlap_when_a_server_loses_locks_that_are_held_or_its_name_moves() {
    for kind in [Kind::FlushUnderWork, Kind::MovedName] {
        plain_locks_overlap(Options { servers: 1, only: vec![kind], ..Options::new() }).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewed_leases_on_one_server_survive_losses_of_its_data() {
    // As below: an answer may take long on a busy machine, and a renewal needs several.
    let ttl = Duration::from_secs(10);
    let hold = Duration::from_secs(24);
    let only = vec![Kind::FlushUnderWork];
    let options = Options { servers: 1, only, ttl, hold: Some(hold), ..Options::new() };
    let options = Options { expect_kept_locks: true, seconds: 20, ..options };

    let _running = RUNS.acquire().await.unwrap();
    let report = run(&options, Path::new(env!("CARGO_BIN_EXE_faults"))).await;
    println!("{report}");

    assert!(report.faults.contains_key(&Kind::FlushUnderWork), "no lock was held");
    assert_eq!(report.problems(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewed_leases_under_contention_survive_rolling_restarts() {
    // An answer may take up to a quarter of this time on a busy machine, and a renewal needs
    // several.
    let ttl = Duration::from_secs(10);
    let hold = Duration::from_secs(24);
    let options = Options { only: vec![Kind::Rolling], ttl, hold: Some(hold), ..Options::new() };
    let options = Options { seconds: 9, every: Duration::from_millis(250), ..options };

    let _running = RUNS.acquire().await.unwrap();
    let report = run(&options, Path::new(env!("CARGO_BIN_EXE_faults"))).await;
    println!("{report}");

    assert_eq!(report.faults.get(&Kind::Rolling), Some(&2));
    assert_eq!(report.problems(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_exclude_each_other_while_servers_evict_them() {
    for servers in [1, 3] {
        let options = Options { servers, only: vec![Kind::Evict], ..Options::new() };
        let report =
            run_until(options, |report| report.exclusion.holds > 0 && report.fault_count() > 2);
        let report = report.await.expect("no lock was acquired, or hardly any was evicted");
        assert_eq!(report.problems(), Vec::<String>::new(), "{servers} servers");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plain_locks_overlap_when_a_server_evicts_them() {
    plain_locks_overlap(Options { servers: 1, only: vec![Kind::Evict], ..Options::new() }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cache_that_stays_full_grants_locks_that_exclude_each_other_unless_the_check_only_warns()
{
    let options = Options { servers: 1, full_cache: Some("volatile-ttl".into()), ..Options::new() };
    let report = run_until(options.clone(), |report| report.available_percent > 50).await;
    assert_eq!(report.expect("hardly any lock was acquired").problems(), Vec::<String>::new());
    let options = Options { eviction_check: Switch::Off, ..options };
    let report = run_until(options, |report| !report.exclusion.overlaps.is_empty()).await;
    assert!(report.is_some(), "the checker found no overlap");
}

/// The faults follow each other closely, so some of them hit a quarantine.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_on_a_cluster_exclude_each_other_while_the_owner_of_their_slot_changes() {
    let ttl = Duration::from_secs(2);
    let every = Duration::from_secs(5);
    let options = Options { cluster: true, ttl, every, seconds: 40, ..Options::new() };

    let _running = RUNS.acquire().await.unwrap();
    let report = run(&options, Path::new(env!("CARGO_BIN_EXE_faults"))).await;
    println!("{report}");

    assert!(report.fault_count() > 0);
    assert_eq!(report.problems(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plain_locks_on_a_cluster_overlap_when_a_replica_takes_over() {
    let ttl = Duration::from_secs(2);
    let only = vec![Kind::Takeover];
    plain_locks_overlap(Options { cluster: true, ttl, only, ..Options::new() }).await;
}
