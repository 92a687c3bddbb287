//! The exit code of `redlock once` for each state of its key.

use std::time::Duration;

use redlock_tests::{HANG, eventually};
use rustix::process::Signal;
use tower_redlock::once::Status;

use super::{GATED, Running, Site, durable_fleet, ended, silent_success};

#[tokio::test]
async fn a_key_that_is_done_is_a_silent_success_without_a_lock_server() {
    let store = durable_fleet(1).await;
    let site = Site { store: store[0].url(), ..Site::start().await };

    let first = ended(site.once("import a", "echo ran")).await;
    site.fleet.kill(0);
    let second = ended(site.once("import a", "echo ran")).await;

    assert_eq!((first.code, &*first.stdout), (Some(0), "ran\n"), "{first:?}");
    assert_eq!(second, silent_success());
}

/// Starts the job again while it runs, and returns when the second start has asked for its lock
/// several times.
async fn waiting(site: &Site, words: &str) -> Running {
    let reads = async || site.fleet[0].command_stats().await.get("hgetall").copied().unwrap_or(0);
    let before = reads().await;
    let mut waiter = Running::start(site.once(words, "echo ran twice"));
    eventually(HANG, "three calls of the second start", async || {
        assert_eq!(waiter.child.try_wait().unwrap(), None, "the second start waits");
        reads().await >= before + 3
    })
    .await;
    waiter
}

#[tokio::test]
async fn a_start_waits_beyond_server_wait_for_the_outcome_of_a_running_key() {
    let outcome = async |code: i32| {
        let site = Site::start().await;
        let holder = site.running("import a", &format!("{GATED}; exit {code}")).await;
        let waiter = waiting(&site, "--server-wait 1s import a").await;

        site.open_gate();

        assert_eq!(holder.ended().await.code, Some(code));
        waiter.ended().await
    };

    let (succeeded, failed) = tokio::join!(outcome(0), outcome(3));

    assert_eq!(succeeded, silent_success());
    assert_eq!((failed.code, &*failed.stdout), (Some(65), ""), "{failed:?}");
}

#[tokio::test]
async fn a_signal_ends_a_waiting_start_and_leaves_the_running_one_alone() {
    let site = Site::start().await;
    let holder = site.running("import a", GATED).await;
    let waiter = waiting(&site, "import a").await;

    waiter.send(Signal::TERM);

    assert_eq!(waiter.ended().await.code, Some(143));
    site.open_gate();
    assert_eq!(holder.ended().await.code, Some(0));
}

#[tokio::test]
async fn a_job_that_fails_has_the_code_of_run_and_never_runs_again() {
    let site = Site::start().await;

    for (words, script, code) in [
        ("pay fails", "exit 3", 3),
        ("pay typo", "true; no-such-program", 127),
        ("pay locked", "exit 75", 75),
        ("pay killed", "kill -9 $$", 137),
        ("--max-hold 1s pay hangs", "exec sleep 900", 70),
    ] {
        let first = ended(site.once(words, script)).await;
        let second = ended(site.once(words, "echo ran twice")).await;

        assert_eq!(first.code, Some(code), "{first:?}");
        assert!(first.stderr.contains(" settle --done "), "{first:?}");
        assert_eq!((second.code, &*second.stdout), (Some(65), ""), "{second:?}");
    }

    let listed = ended(site.redlock(&["records", "list"])).await;
    assert_eq!(listed.stdout.lines().filter(|line| line.contains("pay ")).count(), 5, "{listed:?}");
    assert_eq!(ended(site.once("pay other", "true")).await.code, Some(0));
}

#[tokio::test]
async fn an_exit_with_0_after_a_signal_to_end_counts_as_interrupted() {
    let site = Site::start().await;
    let script = "trap 'exit 0' TERM INT HUP USR1; echo started; while :; do sleep 0.05; done";

    for (key, signal, code, status) in [
        ("term", Signal::TERM, 65, Status::Interrupted),
        ("int", Signal::INT, 65, Status::Interrupted),
        ("hup", Signal::HUP, 65, Status::Interrupted),
        ("usr1", Signal::USR1, 0, Status::Done),
    ] {
        let job = site.running(&format!("pay {key}"), script).await;

        job.send(signal);

        assert_eq!(job.ended().await.code, Some(code), "{key}");
        assert_eq!(site.status("pay", key).await, status, "{key}");
    }
}

#[tokio::test]
async fn a_job_that_cannot_be_spawned_leaves_its_key_free() {
    let site = Site::start().await;

    for (program, code) in [("./missing", 127), ("/dev/null", 126)] {
        let failed = ended(site.redlock(&["once", "import", "a", "--", program])).await;

        assert_eq!(failed.code, Some(code), "{failed:?}");
        assert!(!failed.stderr.contains("settle"), "{failed:?}");
    }
    assert_eq!(ended(site.once("import a", "echo ran")).await.stdout, "ran\n");
}

#[tokio::test]
async fn a_new_key_whose_name_is_held_is_75_and_stays_free() {
    for holder in [&["once", "import", "a"][..], &["run", "import"]] {
        let site = Site::start().await;
        let mut holder = site.redlock(holder);
        holder.args(["--", "sh", "-c", GATED]).env("REDLOCK_LABEL", "machine-7");
        let mut holder = Running::start(holder);
        assert_eq!(holder.line().await, "started");

        let refused = ended(site.once("import b", "echo ran")).await;
        let run = ended(site.redlock(&["run", "import", "--", "echo", "ran"])).await;

        assert_eq!((refused.code, &*refused.stdout), (Some(75), ""), "{refused:?}");
        assert!(refused.stderr.contains("import is locked by machine-7"), "{refused:?}");
        assert_eq!((run.code, &*run.stdout), (Some(75), ""), "{run:?}");

        site.open_gate();
        assert_eq!(holder.ended().await.code, Some(0));
        assert_eq!(ended(site.once("import b", "echo ran")).await.stdout, "ran\n");
    }
}

#[tokio::test]
async fn the_name_is_locked_with_the_ttl_of_once() {
    let site = Site::start().await;

    let _job = site.running("import a", GATED).await;

    // The TTL of `redlock run` is 10 seconds.
    let ttl = Duration::from_secs(30)..=Duration::from_mins(1);
    eventually(HANG, "a TTL of one minute", async || {
        site.fleet[0].pttl("import").await.is_some_and(|left| ttl.contains(&left))
    })
    .await;
}

#[tokio::test]
async fn only_a_start_with_a_rerun_after_that_has_passed_repeats_a_failed_job() {
    let site = Site::start().await;
    let script = "echo rerun=$ONCE_RERUN";
    assert_eq!(ended(site.once("sync a", "exit 3")).await.code, Some(3));

    let early = ended(site.once("--rerun-after 1h sync a", script)).await;
    let due = ended(site.once("--rerun-after 0s sync a", script)).await;
    let after = ended(site.once("--rerun-after 0s sync a", script)).await;

    assert_eq!((early.code, &*early.stdout), (Some(65), ""), "{early:?}");
    assert!(early.stderr.contains("or later runs it again"), "{early:?}");
    assert_eq!((due.code, &*due.stdout), (Some(0), "rerun=1\n"), "{due:?}");
    assert_eq!(after, silent_success());
}

#[tokio::test]
async fn a_rerun_that_cannot_be_spawned_leaves_its_key_interrupted() {
    let site = Site::start().await;
    assert_eq!(ended(site.once("sync a", "exit 3")).await.code, Some(3));

    let rerun = site.redlock(&["once", "--rerun-after", "0s", "sync", "a", "--", "./missing"]);

    assert_eq!(ended(rerun).await.code, Some(127));
    assert_eq!(site.status("sync", "a").await, Status::Interrupted);
}

#[tokio::test]
async fn a_rust_program_shares_the_records() {
    let site = Site::start().await;
    let once = site.in_rust("import").await;
    once.run("of-rust", (), async |_| Ok(())).await.unwrap();
    once.run("with-value", 5, async |_| Ok(7)).await.unwrap();
    once.run::<(), _>("failed", (), async |_| Err("no answer".into())).await.unwrap_err();

    assert_eq!(ended(site.once("import of-rust", "echo ran")).await, silent_success());
    assert_eq!(ended(site.once("import with-value", "echo ran")).await, silent_success());
    assert_eq!(ended(site.once("import failed", "echo ran")).await.code, Some(65));
    assert_eq!(ended(site.once("import of-shell", "true")).await.code, Some(0));
    once.run::<(), _>("of-shell", (), async |_| panic!("a second run")).await.unwrap();
}

#[tokio::test]
async fn a_failed_period_says_how_to_run_it_in_a_later_period() {
    let site = Site::start().await;

    let failed = ended(site.once("--per day --zone UTC report", "echo $ONCE_KEY; false")).await;

    let advice = format!("with the KEY {} in place of --per", failed.stdout.trim());
    assert!(failed.stderr.contains(&advice), "{failed:?}");
}
