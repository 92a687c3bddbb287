//! `redlock once` while its servers fail, and after it is killed.

use std::time::Duration;

use redlock_tests::{HANG, LONG_TTL, eventually};
use rustix::process::Signal;
use tokio::time::sleep;
use tower_redlock::once::Status;

use super::{GATED, Running, Site, durable_fleet, ended, pasted, settle, silent_success};

/// The shortest TTL into which two server deadlines of these tests fit.
const SHORT_TTL: &str = "10s";

#[tokio::test]
async fn a_key_that_cannot_be_judged_is_69_with_the_cause() {
    let store = durable_fleet(1).await;
    let site = Site { store: store[0].url(), ..Site::start().await };

    for (server, cause) in [(&site.fleet[0], "did not vote"), (&store[0], "can't use the records")]
    {
        server.kill();

        let failed = ended(site.once("--server-wait 1s import a", "echo ran")).await;

        assert_eq!((failed.code, &*failed.stdout), (Some(69), ""), "{failed:?}");
        assert!(failed.stderr.contains(cause), "{failed:?}");
    }
}

#[tokio::test]
async fn a_start_waits_for_the_store_and_for_the_quarantine_of_the_lock_server() {
    let store = durable_fleet(1).await;
    let site = Site { store: store[0].url(), ..Site::with_max_ttl(SHORT_TTL).await };
    store.kill(0);
    site.fleet.kill(0);
    let mut job = Running::start(site.once("--server-wait 5m import a", "echo ran"));
    assert!(job.message().await.contains("waiting"));

    store[0].restart_with("").await;
    site.fleet.restart(0).await;

    let ran = job.ended().await;
    assert_eq!((ran.code, &*ran.stdout), (Some(0), "ran\n"), "{ran:?}");
}

#[tokio::test]
async fn a_success_that_cannot_be_saved_is_69_and_does_not_run_again() {
    let store = durable_fleet(1).await;
    let site = Site { store: store[0].url(), ..Site::with_max_ttl(SHORT_TTL).await };
    let job = site.running("--server-wait 1s import a", GATED).await;

    store.kill(0);
    site.open_gate();
    let unsaved = job.ended().await;
    store[0].restart_with("").await;

    assert_eq!(unsaved.code, Some(69), "{unsaved:?}");
    assert!(unsaved.stderr.contains("import a has succeeded"), "{unsaved:?}");
    assert_eq!(ended(site.once("import a", "echo ran")).await.code, Some(65));
    settle(|| pasted(&unsaved.stderr, "--done")).await;
    assert_eq!(ended(site.once("import a", "echo ran")).await, silent_success());
}

#[tokio::test]
async fn a_success_is_saved_when_the_store_returns() {
    let store = durable_fleet(1).await;
    let site = Site { store: store[0].url(), ..Site::start().await };
    let mut job = site.running("import a", GATED).await;

    store.kill(0);
    site.open_gate();
    assert!(job.message().await.contains("waiting"));
    store[0].restart_with("").await;

    assert_eq!(job.ended().await.code, Some(0));
    assert_eq!(site.status("import", "a").await, Status::Done);
}

#[tokio::test]
async fn twelve_seconds_without_redis_stop_a_job_only_with_the_ttl_of_run() {
    let after_outage = async |options: &str| {
        let site = Site::with_max_ttl("30s").await;
        let job = site.running(&format!("{options}import a"), GATED).await;
        // The worst moment is just before a renewal, which is due when 20 of 30 seconds are left.
        let is_soon = |left: Duration| left < Duration::from_secs(22);
        let is_renewed_soon = async || site.fleet[0].pttl("import").await.is_some_and(is_soon);
        eventually(HANG, "the time of a renewal", is_renewed_soon).await;

        site.fleet.pause(0);
        sleep(Duration::from_secs(12)).await;
        site.fleet.resume(0);
        site.open_gate();

        (job.ended().await.code, site.status("import", "a").await)
    };

    let (default, short) = tokio::join!(after_outage(""), after_outage("--ttl 10s "));

    assert_eq!(default, (Some(0), Status::Done));
    assert_eq!(short, (Some(70), Status::Interrupted));
}

#[tokio::test]
async fn the_loss_of_either_lock_stops_all_processes_of_the_job() {
    let after_loss = async |is_name: bool| {
        let site = Site::with_max_ttl(SHORT_TTL).await;
        let job = site.running("import a", "setsid sleep 900 & echo started; sleep 900").await;
        let mut locks = site.fleet[0].keys().await;
        locks.retain(|key| !key.starts_with("{redlock}") && (key == "import") == is_name);
        let [lock] = &*locks else { panic!("{locks:?}") };

        site.fleet[0].set_foreign(lock, "another holder", LONG_TTL).await;

        // This also waits for the daemon, which has the output of `redlock`.
        let stopped = job.ended().await;
        assert_eq!(stopped.code, Some(70), "{stopped:?}");
        assert!(stopped.stderr.contains("The command was stopped"), "{stopped:?}");
        assert_eq!(site.status("import", "a").await, Status::Interrupted);
    };

    tokio::join!(after_loss(true), after_loss(false));
}

#[tokio::test]
async fn a_job_gets_term_before_the_lock_of_its_key_expires() {
    let store = durable_fleet(1).await;
    let site = Site { store: store[0].url(), ..Site::with_max_ttl("30s").await };
    let script = "trap 'echo cleaned up; exit 0' TERM; echo started; while :; do sleep 0.05; done";
    // The plain mode lets the lock of the name outlast that of the key.
    let words = "--safety plain --key-prefix plain: --ttl 5m --max-hold 20h import a";
    let job = site.running(words, script).await;

    site.fleet.kill(0);

    let stopped = job.ended().await;
    assert_eq!((stopped.code, &*stopped.stdout), (Some(70), "cleaned up\n"), "{stopped:?}");
    assert!(stopped.stderr.contains("was not renewed in time"), "{stopped:?}");
}

#[tokio::test]
async fn after_redlock_is_killed_a_waiting_start_is_65_unless_it_may_rerun() {
    let after_kill = async |options: &str| {
        let site = Site::with_max_ttl(SHORT_TTL).await;
        let holder = site.running("pay a", GATED).await;
        let waiter = Running::start(site.once(&format!("{options}pay a"), "echo $ONCE_RERUN"));

        holder.send(Signal::KILL);
        holder.ended().await;

        let waited = waiter.ended().await;
        let is_free = async || site.fleet[0].pttl("pay").await.is_none();
        eventually(HANG, "the name to be free", is_free).await;
        (waited.code, waited.stdout)
    };

    let (default, rerun) = tokio::join!(after_kill(""), after_kill("--rerun-after 0s "));

    assert_eq!(default, (Some(65), String::new()));
    assert_eq!(rerun, (Some(0), "1\n".into()));
}

/// The stalled write keeps the key locked, so the next calls find the key in progress.
#[cfg(feature = "sql")]
#[tokio::test]
async fn a_store_that_reads_but_stalls_each_write_is_69() {
    let server = super::stores::start_postgres().await;
    let site = Site { store: server.url("postgres"), ..Site::start().await };
    assert_eq!(ended(site.once("import first", "true")).await.code, Some(0));
    let _ = server.run(
        "CREATE FUNCTION stall() RETURNS trigger LANGUAGE plpgsql \
         AS 'BEGIN PERFORM pg_sleep(600); RETURN NEW; END'; \
         CREATE TRIGGER stall BEFORE INSERT ON idempotency_records \
         FOR EACH ROW EXECUTE FUNCTION stall()",
    );

    let failed = ended(site.once("--server-wait 8s import a", "echo ran")).await;

    assert_eq!((failed.code, &*failed.stdout), (Some(69), ""), "{failed:?}");
}
