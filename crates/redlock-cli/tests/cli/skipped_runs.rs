//! What a quiet run says if the background processes of another run keep its key locked.

use std::path::Path;

use redlock_tests::{Fleet, HANG, LONG_TTL, Optional, RedisServer, eventually, needs};
use tempfile::NamedTempFile;
use tokio::process::Command;

use super::lingering::WORKER;
use super::{Ended, RELEASED, Running, WAIT, answered, program_started_by, redlock};

const CAUSE: &str = "whose command has ended and has left background processes";

const LEAVES_WORKER: &str = r#"sh -c "$WORKER" &"#;

/// A run whose [`WORKER`] has started.
struct Holder {
    running: Running,
    work: NamedTempFile,
}

impl Holder {
    async fn start(mut run: Command, script: &str) -> Self {
        let work = NamedTempFile::new().unwrap();
        run.args(["--wait", WAIT, "--", "sh", "-c", script]);
        run.env("WORKER", WORKER).env("WORK", work.path());
        let mut running = Running::start(run);
        running.line().await;
        Self { running, work }
    }

    async fn finish(self) -> Ended {
        drop(self.work);
        self.running.ended().await
    }
}

fn run(fleet: &Fleet, options: &[&str]) -> Command {
    redlock(fleet, &[&["run"], options].concat())
}

/// Starts a quiet run, checks that it is skipped, and returns its messages.
async fn skipped(run: impl Fn() -> Command) -> String {
    let quiet = || {
        let mut command = run();
        command.args(["--quiet", "-E", "9", "--", "true"]);
        command
    };
    let ended = answered(quiet).await;
    assert_eq!(ended.code, Some(9), "{ended:?}");
    ended.stderr
}

async fn eventually_explained(run: impl Fn() -> Command) -> String {
    eventually(HANG, "the cause", async || {
        let message = skipped(&run).await;
        message.contains(CAUSE).then_some(message)
    })
    .await
}

#[tokio::test]
async fn a_quiet_run_that_only_background_processes_block_says_so() {
    let longest = "k".repeat(512);
    let interrupted = r#"trap '' TERM; sh -c "$WORKER" & kill -KILL $$"#;
    let says_so = async |options: &[&str], script| {
        let fleet = Fleet::start(1).await;
        let options = [options, &["--kill-after", "1h"]].concat();
        let holder = Holder::start(run(&fleet, &options), script).await;

        let message = eventually_explained(|| run(&fleet, &options)).await;

        let process = format!("/{}, ", holder.running.child.id().unwrap());
        assert!(message.contains(&process), "{message}");
        holder.finish().await;
        fleet.eventually_empty(RELEASED).await;
    };
    says_so(&["job"], LEAVES_WORKER).await;
    says_so(&["job"], interrupted).await;
    says_so(&["job", "--permits", "1"], LEAVES_WORKER).await;
    says_so(&["nightly report"], LEAVES_WORKER).await;
    says_so(&[&longest], LEAVES_WORKER).await;
}

#[tokio::test]
async fn a_quiet_run_says_nothing_while_the_command_runs_or_within_min_hold() {
    let fleet = Fleet::start(1).await;
    let running = Holder::start(run(&fleet, &["running"]), WORKER).await;
    let scheduled = ["scheduled", "--min-hold", "1h"];
    let within_hold = Holder::start(run(&fleet, &scheduled), LEAVES_WORKER).await;
    // Once this later run has its note, the others would have theirs.
    let after_hold = Holder::start(run(&fleet, &["late", "--min-hold", "2s"]), LEAVES_WORKER).await;
    eventually_explained(|| run(&fleet, &["late"])).await;

    assert_eq!(skipped(|| run(&fleet, &["running"])).await, "");
    assert_eq!(skipped(|| run(&fleet, &scheduled)).await, "");

    for holder in [running, within_hold, after_hold] {
        assert_eq!(holder.finish().await.code, Some(0));
    }
}

#[tokio::test]
async fn the_note_of_an_earlier_holder_is_not_reported() {
    let fleet = Fleet::start(1).await;
    let token = format!("killed/1:{}", "0".repeat(32));
    fleet[0].set_foreign("job#background", &token, LONG_TTL).await;
    let holder = Holder::start(run(&fleet, &["job"]), WORKER).await;

    assert_eq!(skipped(|| run(&fleet, &["job"])).await, "");

    holder.finish().await;
}

#[tokio::test]
async fn a_user_without_permission_for_the_note_keeps_the_lock() {
    let options = RedisServer::options().acl("user narrow on nopass ~job ~{redlock}* +@all");
    let fleet = Fleet::start_with(1, options).await;
    let url = format!("redis://narrow@127.0.0.1:{}", fleet[0].port());
    let narrow = || run(&fleet, &["job", "--servers", &url]);
    let holder = Holder::start(narrow(), LEAVES_WORKER).await;
    eventually(HANG, "the refusal of the note", async || {
        let log: redis::Value = fleet[0].try_run("ACL LOG").await.unwrap();
        format!("{log:?}").contains("job#background")
    })
    .await;

    let mut before = fleet[0].pttl("job").await;
    eventually(HANG, "a renewal", async || {
        let left = fleet[0].pttl("job").await;
        assert!(left.is_some(), "the lock has ended");
        left > std::mem::replace(&mut before, left)
    })
    .await;

    assert_eq!(skipped(narrow).await, "");
    assert_eq!(holder.finish().await.code, Some(0));
}

#[tokio::test]
async fn the_stored_notes_of_a_lock_a_permit_and_a_hashed_name_are_read() {
    needs(Optional::Redis7); // Redis 6.2 can't load the snapshot
    let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data");
    let server = RedisServer::options().data(data.join("released-0.4.0/background.rdb"));
    let fleet = Fleet::start_with(1, server).await;
    for key in [&["job"][..], &["shared", "--permits", "1"], &["nightly report"]] {
        let options = [key, &["--key-prefix", "app:"]].concat();

        let message = eventually_explained(|| run(&fleet, &options)).await;

        assert!(message.contains("is locked by web-1/4711"), "{message}");
    }
}

/// Like [`run`], with the program of the last release.
fn released_run(fleet: &Fleet, options: &[&str]) -> Command {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().unwrap();
    let program = target.join("released/debug/redlock");
    assert!(program.exists(), "{} is missing: run scripts/build-released", program.display());
    program_started_by(
        &program,
        &["env"],
        fleet,
        &[&["--safety", "plain", "run"], options].concat(),
    )
}

#[tokio::test]
#[ignore = "needs the programs of scripts/build-released: run by .ci/run"]
async fn the_background_processes_of_each_version_block_the_runs_of_the_other() {
    let fleet = Fleet::start(1).await;

    for [holding, quiet] in [[run, released_run], [released_run, run]] {
        let holder = Holder::start(holding(&fleet, &["job"]), LEAVES_WORKER).await;

        let message = eventually_explained(|| quiet(&fleet, &["job"])).await;

        let process = format!("/{}, ", holder.running.child.id().unwrap());
        assert!(message.contains(&process), "{message}");
        assert_eq!(holder.finish().await.code, Some(0));
    }
    fleet.eventually_empty(RELEASED).await;
}
