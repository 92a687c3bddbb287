//! Locks are refused only while new connections fail and a replica is missing. No single fault
//! refuses a lock.

use std::thread;

use redlock_core::status::CauseKind;
use redlock_core::{LockError, Redlock};
use redlock_tests::{HANG, Log, eventually, guarded_config, own_process};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tracing::Level;

use super::{SECOND, Scene, connected, has_replicas};

/// The event after three probes have failed. By then, the last probe is too old for a proof.
const PROBES_FAIL: &str = "new connections fail";

impl Scene {
    async fn kill_replica(&self) {
        self.servers[1].kill();
        has_replicas(&self.servers[0], 0).await;
    }

    /// Copies the data of the primary as `redis-cli --rdb` does.
    async fn back_up(&self) {
        let mut backup = TcpStream::connect(("127.0.0.1", self.servers[0].port())).await.unwrap();
        backup.write_all(b"SYNC\r\n").await.unwrap();
        while backup.read_u8().await.unwrap() != b'$' {}
    }

    async fn probe_keys(&self) -> Vec<String> {
        self.servers[0].try_run("KEYS {redlock}:probe:*:*").await.unwrap()
    }

    /// Takes and extends locks until the address has got three more connections.
    async fn locks_through_three_probes(&self, process: &Redlock) {
        let before = self.address.accepted();
        locks_until(&[process], || self.address.accepted() >= before + 3).await;
    }
}

/// Takes and extends locks until `is_over`, and once more after that. Panics if one is refused.
async fn locks_until(processes: &[&Redlock], is_over: impl Fn() -> bool) {
    eventually(HANG, "the end of the fault", async || {
        let is_over = is_over();
        for process in processes {
            let guard = process.try_lock("seat").renew(false).await.unwrap();
            guard.extend(HANG).await.unwrap();
            guard.release().await;
        }
        is_over
    })
    .await;
}

/// Takes and extends locks until the log says that probes fail, and returns that line.
async fn locks_while_probes_fail(processes: &[&Redlock], log: &Log) -> String {
    locks_until(processes, || !log.lines(PROBES_FAIL).is_empty()).await;
    log.lines(PROBES_FAIL).concat()
}

/// Waits until the process is not ready, and names `cause` as the reason.
async fn refusal(process: &Redlock, cause: &str) -> LockError {
    eventually(HANG, "a refusal", async || {
        process.ready().await.err().filter(|error| error.to_string().contains(cause))
    })
    .await
}

#[tokio::test]
async fn maxclients_refuses_no_lock_and_is_logged() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let scene = Scene::start().await;
    let process = connected(scene.config()).await;

    scene.servers[0].config_set("maxclients", "1").await;
    let line = locks_while_probes_fail(&[&process], &log).await;

    assert!(line.contains("max number of clients"), "{line}");
}

#[tokio::test]
async fn a_changed_password_refuses_no_lock_and_is_logged() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let scene = Scene::start().await;
    let process = connected(guarded_config([scene.url_of_user("me").await])).await;

    scene.set_password("me", "new").await;
    let line = locks_while_probes_fail(&[&process], &log).await;

    assert!(line.contains("WRONGPASS"), "{line}");
}

#[tokio::test]
async fn a_proxy_that_refuses_new_connections_refuses_no_lock_and_is_logged_until_it_works() {
    own_process!();
    let log = Log::listen(Level::INFO);
    let scene = Scene::start().await;
    let process = connected(scene.config()).await;

    scene.address.refuse().await;
    let line = locks_while_probes_fail(&[&process], &log).await;
    scene.address.accept().await;
    locks_until(&[&process], || !log.lines("new connections work again").is_empty()).await;

    assert!(line.contains("refused"), "{line}");
    assert_eq!(log.lines(PROBES_FAIL).len(), 1);
}

#[tokio::test]
async fn a_dead_replica_refuses_no_lock() {
    let scene = Scene::start().await;
    let process = connected(scene.config()).await;

    scene.kill_replica().await;
    scene.locks_through_three_probes(&process).await;

    assert_eq!(scene.probe_keys().await, [""; 0], "a server with few clients needs no mark");
}

/// After the suspension, the last probe is too old, so the lock has to wait for the next one.
#[tokio::test]
async fn a_dead_replica_refuses_no_lock_of_a_process_that_was_suspended() {
    let scene = Scene::start().await;
    let process = connected(scene.config()).await;
    scene.kill_replica().await;

    thread::sleep(4 * SECOND);
    let locked = process.try_lock("seat").await;

    assert!(locked.is_ok(), "{locked:?}");
}

/// The server has heard from its replica when it ran the command, however late the reply is.
#[tokio::test]
async fn a_late_reply_counts_although_new_connections_fail() {
    let scene = Scene::start().await;
    let process = connected(scene.config().server_deadline(HANG)).await;
    scene.address.refuse().await;

    scene.address.delay_replies(4 * SECOND);
    let locked = process.try_lock("seat").await;

    assert!(locked.is_ok(), "{locked:?}");
}

#[tokio::test]
async fn a_backup_is_no_missing_replica_and_refuses_no_lock_at_maxclients() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let scene = Scene::without_replication().await;
    let process = connected(scene.config()).await;

    scene.back_up().await;
    scene.locks_through_three_probes(&process).await;
    scene.servers[0].config_set("maxclients", "1").await;

    locks_while_probes_fail(&[&process], &log).await;
}

#[tokio::test]
async fn a_promoted_server_without_a_replica_refuses_no_lock_at_maxclients() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let scene = Scene::start().await;
    scene.fail_over().await;
    let process = connected(scene.config()).await;

    scene.servers[1].config_set("maxclients", "1").await;

    locks_while_probes_fail(&[&process], &log).await;
}

#[tokio::test]
async fn the_probes_of_one_process_serve_all_while_a_crowded_primary_misses_its_replica() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let scene = Scene::start().await;
    let _crowd = scene.crowd(700).await;
    let probing = connected(scene.config()).await;
    let locked_out = connected(guarded_config([scene.url_of_user("me").await])).await;
    scene.locks_through_three_probes(&probing).await;
    assert_eq!(scene.probe_keys().await, [""; 0], "a server that hears its replica needs no mark");

    scene.kill_replica().await;
    scene.locks_through_three_probes(&probing).await;
    scene.set_password("me", "new").await;
    locks_while_probes_fail(&[&probing, &locked_out], &log).await;
    let info: String = scene.servers[0].try_run("INFO server").await.unwrap();
    let run_id = info.lines().find_map(|line| line.strip_prefix("run_id:")).unwrap();
    // Processes of different versions read each other's marks, so the name is a stored format.
    let probe_key = format!("{{redlock}}:probe:{run_id}:127.0.0.1:{}/0", scene.address.port());
    assert_eq!(scene.probe_keys().await, [probe_key]);

    probing.shutdown(HANG).await;
    refusal(&locked_out, "WRONGPASS").await;
}

#[tokio::test]
async fn a_dead_replica_at_maxclients_refuses_locks_with_both_causes_until_connections_work() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let scene = Scene::start().await;
    let process = connected(scene.config()).await;
    let guard = process.try_lock("held").renew(false).await.unwrap();

    scene.kill_replica().await;
    scene.servers[0].config_set("maxclients", "1").await;
    let unready = refusal(&process, "max number of clients").await;
    let refused = process.try_lock("seat").await.unwrap_err();
    let not_extended = guard.extend(HANG).await.unwrap_err();

    for error in [unready, refused, not_extended] {
        assert!(error.is_unavailable(), "{error}");
        assert_eq!(error.servers()[0].cause(), Some(CauseKind::NotPrimary));
        assert!(error.to_string().contains("a replica is missing"), "{error}");
    }
    assert!(log.lines("server is unavailable").concat().contains("a replica is missing"));

    scene.servers[0].config_set("maxclients", "100").await;
    eventually(HANG, "readiness", async || process.ready().await).await;
    let _seat = process.try_lock("seat").await.expect("the refused attempt has left no key");
    guard.extend(HANG).await.unwrap();
}

/// Its connection has to stay open, because it could not open another one.
#[tokio::test]
async fn a_process_with_an_old_password_locks_again_once_the_replica_is_back() {
    let scene = Scene::start().await;
    let process = connected(guarded_config([scene.url_of_user("me").await])).await;
    scene.set_password("me", "new").await;
    scene.kill_replica().await;
    refusal(&process, "WRONGPASS").await;

    scene.servers[1].restart().await;
    scene.attach_replica().await;

    let _seat = eventually(HANG, "a lock", async || process.try_lock("seat").await).await;
}

/// The process never sees the replica listed, but the server has counted its `PSYNC`.
#[tokio::test]
async fn a_replica_that_came_and_went_unseen_counts_as_missing() {
    let scene = Scene::without_replication().await;
    scene.back_up().await;
    let process = connected(scene.config()).await;
    process.ready().await.unwrap();
    scene.address.refuse().await;

    scene.attach_replica().await;
    scene.servers[1].promote().await;

    refusal(&process, "a replica is missing").await;
}
