//! Failovers behind a real HAProxy. The old primary wakes up again, and nobody demotes it.

use redlock_core::config::Safety;
use redlock_core::status::CauseKind;
use redlock_core::{Config, Redlock};
use redlock_tests::testkit::HaProxy;
use redlock_tests::{HANG, LONG_TTL, RedisServer, eventually};

struct Scene {
    old: RedisServer,
    new: RedisServer,
    proxy: HaProxy,
    redlock: Redlock,
}

impl Scene {
    async fn start(server_options: &str) -> Self {
        let (old, new) = tokio::join!(RedisServer::start(), RedisServer::start());
        new.follow(old.port()).await;
        let proxy = HaProxy::start(&old, &new, server_options).await;
        // The plain mode has no quarantine, so the new primary grants locks at once.
        let config = Config::servers([proxy.url()]).key_prefix("").safety(Safety::Plain);
        let redlock = Redlock::new(config.ttl(LONG_TTL).max_ttl(LONG_TTL).build().unwrap());
        let first = eventually(HANG, "a lock", async || redlock.try_lock("first").await).await;
        first.release().await;
        Self { old, new, proxy, redlock }
    }

    /// Waits until HAProxy has closed a new connection of the lane. No handshake waits for the
    /// paused primary any more, which would complete it after waking.
    async fn wait_for_a_closed_connection(&self) {
        eventually(HANG, "a closed connection", async || {
            let error = self.redlock.try_lock("refused").await.unwrap_err();
            error.servers()[0].cause() == Some(CauseKind::Closed)
        })
        .await;
    }

    /// Replaces the paused primary, which wakes while the address leads to no server.
    async fn fail_over(&self) {
        self.proxy.wait_until_primary_is_down().await;
        self.new.promote().await;
        self.old.resume();
    }

    async fn assert_next_lock_is_on_new_primary(&self) {
        let _guard = eventually(HANG, "a lock", async || self.redlock.try_lock("next").await).await;
        assert_eq!(self.old.get("next").await, None);
        assert!(self.new.get("next").await.is_some());
    }
}

#[tokio::test]
#[ignore = "needs HAProxy: run by .ci/full"]
async fn a_connection_that_has_stalled_is_left_although_haproxy_keeps_it_open() {
    let scene = Scene::start("").await;

    scene.old.pause();
    scene.redlock.try_lock("late").await.unwrap_err();
    scene.wait_for_a_closed_connection().await;
    scene.fail_over().await;

    scene.assert_next_lock_is_on_new_primary().await;
}

/// The connection is idle during the stall, so only the proxy knows of the failover.
#[tokio::test]
#[ignore = "needs HAProxy: run by .ci/full"]
async fn shutdown_sessions_protects_a_connection_that_has_noticed_no_stall() {
    let scene = Scene::start("on-marked-down shutdown-sessions").await;

    scene.old.pause();
    scene.fail_over().await;

    scene.assert_next_lock_is_on_new_primary().await;
}
