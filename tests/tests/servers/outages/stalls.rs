//! Connections that miss the default deadline, in a time that only the test advances.

use std::time::Duration;

use redlock_core::config::{Safety, Server};
use redlock_core::{Config, ErrorKind, Redlock};
use redlock_tests::{
    Fleet, LONG_TTL, Proxy, RedisServer, all_answer, in_step_with, lock_server, provision,
};
use tokio::net::TcpListener;
use tokio::time::sleep;

/// Enough for a handshake, or to catch up, and far less than a late connection is kept.
const A_WHILE: Duration = Duration::from_millis(300);

struct Scene {
    server: RedisServer,
    proxy: Proxy,
    redlock: Redlock,
    /// A further server, whose answers advance the time.
    pace: Fleet,
}

impl Scene {
    async fn start(safety: Safety) -> Self {
        Self::start_with(safety, lock_server).await
    }

    async fn start_with(safety: Safety, server_at: fn(String) -> Server) -> Self {
        let server = RedisServer::start().await;
        let proxy = Proxy::in_front_of(&server).await;
        let config = Config::servers([server_at(proxy.url())])
            .key_prefix("")
            .ttl(LONG_TTL)
            .max_ttl(LONG_TTL);
        let redlock = Redlock::new(config.safety(safety).build().unwrap());
        let pace = Fleet::start(1).await;
        in_step_with(&pace, async {
            if safety == Safety::Guarded {
                provision(&redlock).await;
            }
            all_answer(&redlock).await;
            redlock.try_lock("first").await.unwrap().release().await;
        })
        .await;
        Self { server, proxy, redlock, pace }
    }

    /// Holds the open connection beyond its deadline, and until a new one has had its chance.
    async fn stall(&self) {
        self.proxy.hold_open_connections();
        let error = self.redlock.try_lock("late").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        sleep(A_WHILE).await;
        self.proxy.release();
        sleep(A_WHILE).await;
    }

    /// Whether the first server grants a lock after a stall.
    async fn grants_after_a_stall(&self) -> bool {
        let locking = async {
            self.stall().await;
            self.redlock.try_lock("next").await
        };
        let _guard_or_refusal = in_step_with(&self.pace, locking).await;
        self.server.get("next").await.is_some()
    }
}

#[tokio::test]
async fn locks_work_after_stalls_at_maxclients() {
    for safety in [Safety::Guarded, Safety::Plain] {
        let scene = Scene::start(safety).await;
        scene.server.config_set("maxclients", "1").await;
        in_step_with(&scene.pace, async {
            scene.stall().await;
            // The lock is free, so the late acquisition was released.
            scene.redlock.try_lock("late").await.unwrap().release().await;
        })
        .await;
    }
}

#[tokio::test]
async fn the_deadline_follows_the_late_replies() {
    let scene = Scene::start(Safety::Guarded).await;
    scene.proxy.refuse().await;
    scene.proxy.delay_replies(Duration::from_millis(600));
    in_step_with(&scene.pace, async {
        scene.redlock.try_lock("late").await.unwrap_err();
        let _guard = scene.redlock.try_lock("next").await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn a_late_connection_is_used_again_although_its_password_is_outdated() {
    let scene = Scene::start(Safety::Plain).await;
    scene.server.config_set("requirepass", "rotated").await;
    in_step_with(&scene.pace, async {
        scene.stall().await;
        scene.redlock.try_lock("next").await.unwrap().release().await;
    })
    .await;
}

#[tokio::test]
async fn a_late_connection_is_closed_when_its_server_fails_a_check() {
    let scene = Scene::start(Safety::Plain).await;
    scene.server.config_set("maxmemory", "1gb").await;
    scene.server.config_set("maxmemory-policy", "allkeys-lru").await;
    assert!(!scene.grants_after_a_stall().await);
}

#[tokio::test]
async fn a_late_connection_is_closed_when_a_failed_handshake_has_seen_another_server() {
    let scene = Scene::start(Safety::Guarded).await;
    let other = RedisServer::start().await;
    other.run(&["ACL", "SETUSER", "default", "-eval"]).await;
    scene.proxy.lead_new_connections_to(&[&other]);
    assert!(!scene.grants_after_a_stall().await);
}

#[tokio::test]
async fn a_late_connection_is_closed_when_only_a_probe_has_seen_another_server() {
    // A pool waits for the server's first answer while it connects, so no probe would begin.
    let scene = Scene::start_with(Safety::Guarded, Server::from).await;
    let other = RedisServer::start().await;
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    // The next connection is the lane's, and the two after it are its probes.
    let mut ports = [other.port(); 3];

    ports[scene.proxy.accepted() as usize % 3] = silent.local_addr().unwrap().port();
    scene.proxy.lead_new_connections_to_ports(&ports);

    assert!(!scene.grants_after_a_stall().await);
}

#[tokio::test]
async fn a_late_connection_is_used_again_while_the_address_accepts_no_connection() {
    let scene = Scene::start(Safety::Guarded).await;
    scene.proxy.refuse().await;
    assert!(scene.grants_after_a_stall().await);
}
