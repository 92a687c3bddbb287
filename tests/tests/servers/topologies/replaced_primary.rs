//! A primary that stalls, is replaced, and wakes while its address leads to no server. The time
//! advances only as the test says.

use std::net::Ipv4Addr;
use std::time::Duration;

use bb8_redis::RedisConnectionManager;
use bb8_redis::bb8::Pool;
use redlock_core::config::{Safety, Server};
use redlock_core::{Config, Redlock};
use redlock_tests::{
    Fleet, LONG_TTL, Proxy, RedisServer, all_answer, in_long_steps_with, provision,
};
use tokio::net::TcpSocket;
use tokio::time::{Instant, sleep, sleep_until};

/// A stall after which a late connection is used again.
const SHORT_STALL: Duration = Duration::from_millis(1_200);

/// A stall that may have caused a failover. It ends before the late connection is closed.
const LONG_STALL: Duration = Duration::from_millis(1_700);

/// Enough for a handshake, or to catch up.
const A_WHILE: Duration = Duration::from_millis(200);

/// What happens to new connections while the address leads to no server.
#[derive(Clone, Copy, Debug)]
enum Nowhere {
    Refused,
    Closed,
    Unanswered,
}

impl Nowhere {
    const ALL: [Self; 3] = [Self::Refused, Self::Closed, Self::Unanswered];
}

struct Scene {
    /// The old primary and the new one. Their answers advance the time.
    servers: Fleet,
    address: Proxy,
    redlock: Redlock,
}

fn on_pool(url: String) -> Server {
    let manager = RedisConnectionManager::new(url.as_str()).unwrap();
    Server::from(url).pool(Pool::builder().build_unchecked(manager))
}

impl Scene {
    async fn start(safety: Safety, server_at: fn(String) -> Server) -> Self {
        let servers = Fleet::start(2).await;
        let address = Proxy::in_front_of(&servers[0]).await;
        let config = Config::servers([server_at(address.url())])
            .key_prefix("")
            .ttl(LONG_TTL)
            .max_ttl(LONG_TTL);
        let redlock = Redlock::new(config.safety(safety).build().unwrap());
        in_long_steps_with(&servers, async {
            if safety == Safety::Guarded {
                provision(&redlock).await;
            }
            all_answer(&redlock).await;
        })
        .await;
        Self { servers, address, redlock }
    }

    fn old_primary(&self) -> &RedisServer {
        &self.servers[0]
    }

    /// Lets the address lead to no server, for as long as the returned value lives.
    async fn lead(&self, nowhere: Nowhere) -> Box<dyn Send> {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        self.address.lead_new_connections_to_ports(&[socket.local_addr().unwrap().port()]);
        match nowhere {
            Nowhere::Refused => self.address.refuse().await,
            Nowhere::Closed => {}
            Nowhere::Unanswered => return Box::new(socket.listen(128).unwrap()),
        }
        Box::new(socket)
    }

    /// Stalls the open connection right after an answer. The lane is `idle` for the first part of
    /// the `stall`. Returns whether the old primary grants a lock afterwards.
    async fn old_primary_grants_after(&self, stall: Duration, idle: Duration) -> bool {
        self.redlock.try_lock("first").await.unwrap().release().await;
        let wakes_at = Instant::now() + stall;
        self.address.hold_open_connections();
        sleep(idle).await;
        self.redlock.try_lock("late").await.unwrap_err();
        sleep_until(wakes_at).await;

        self.address.release();
        sleep(A_WHILE).await;
        let _guard_or_refusal = self.redlock.try_lock("next").await;
        self.old_primary().get("next").await.is_some()
    }

    async fn grants_after(&self, stall: Duration) -> bool {
        let locking = Box::pin(self.old_primary_grants_after(stall, Duration::ZERO));
        in_long_steps_with(&self.servers, locking).await
    }
}

#[tokio::test]
async fn no_lock_comes_from_the_old_primary_after_a_long_stall() {
    for nowhere in Nowhere::ALL {
        let scene = Scene::start(Safety::Guarded, Server::from).await;
        let _nowhere = scene.lead(nowhere).await;
        assert!(!scene.grants_after(LONG_STALL).await, "{nowhere:?}");
    }
}

#[tokio::test]
async fn no_lock_comes_from_the_old_primary_after_a_long_stall_on_a_pool() {
    for nowhere in Nowhere::ALL {
        let scene = Scene::start(Safety::Guarded, on_pool).await;
        let _nowhere = scene.lead(nowhere).await;
        assert!(!scene.grants_after(LONG_STALL).await, "{nowhere:?}");
    }
}

#[tokio::test]
async fn a_stall_counts_from_the_last_answer_if_it_begins_while_the_lane_is_idle() {
    let scene = Scene::start(Safety::Plain, Server::from).await;
    let _nowhere = scene.lead(Nowhere::Refused).await;

    let locking = Box::pin(scene.old_primary_grants_after(LONG_STALL, Duration::from_secs(1)));

    assert!(!in_long_steps_with(&scene.servers, locking).await);
}

#[tokio::test]
async fn a_handshake_that_has_waited_for_the_old_primary_is_not_completed() {
    let scene = Scene::start(Safety::Plain, Server::from).await;

    // The deadline passes at 1.3 s, and the new connection then has a second for its handshake.
    let locking = Box::pin(scene.old_primary_grants_after(LONG_STALL, Duration::from_millis(800)));
    let failover = async {
        scene.address.delay_handshakes(Duration::from_millis(450));
        sleep(Duration::from_millis(1_500)).await;
        scene.address.refuse().await;
    };
    let (grants, ()) =
        in_long_steps_with(&scene.servers, async { tokio::join!(locking, failover) }).await;

    assert!(!grants);
}

#[tokio::test]
async fn a_deadline_that_has_grown_does_not_hide_a_long_stall() {
    let scene = Scene::start(Safety::Plain, Server::from).await;
    let _nowhere = scene.lead(Nowhere::Refused).await;
    assert!(scene.grants_after(SHORT_STALL).await);

    let waking = async {
        sleep(LONG_STALL).await;
        scene.address.release();
    };
    let locking = async { scene.redlock.try_lock("late").await };
    scene.address.hold_open_connections();
    let (locked, ()) =
        in_long_steps_with(&scene.servers, async { tokio::join!(locking, waking) }).await;

    assert!(locked.is_err());
}

#[tokio::test]
async fn maxclients_speaks_for_the_old_primary_only_until_another_attempt_fails() {
    let scene = Scene::start(Safety::Plain, Server::from).await;
    scene.old_primary().config_set("maxclients", "1").await;

    let failover = async {
        sleep(SHORT_STALL).await;
        scene.address.refuse().await;
    };
    let stall = Duration::from_millis(2_200);
    let locking = Box::pin(scene.old_primary_grants_after(stall, Duration::ZERO));
    let (grants, ()) =
        in_long_steps_with(&scene.servers, async { tokio::join!(locking, failover) }).await;

    assert!(!grants);
}

#[tokio::test]
async fn locks_move_to_the_new_primary_when_the_address_leads_there() {
    let scene = Scene::start(Safety::Plain, Server::from).await;
    let new = &scene.servers[1];
    let _nowhere = scene.lead(Nowhere::Closed).await;
    scene.grants_after(LONG_STALL).await;

    scene.address.lead_new_connections_to(&[new]);
    let locking = async {
        // This is longer than any pause between two attempts to connect.
        sleep(Duration::from_secs(1)).await;
        scene.redlock.try_lock("moved").await.unwrap()
    };
    let _guard = in_long_steps_with(&scene.servers, locking).await;

    assert!(new.get("moved").await.is_some());
}

#[tokio::test]
async fn a_primary_at_maxclients_keeps_granting_locks_after_a_long_stall() {
    let scene = Scene::start(Safety::Guarded, Server::from).await;
    scene.old_primary().config_set("maxclients", "1").await;
    assert!(scene.grants_after(LONG_STALL).await);
}

#[tokio::test]
async fn a_primary_keeps_granting_locks_after_a_short_stall_without_a_new_connection() {
    for server_at in [Server::from, on_pool] {
        let scene = Scene::start(Safety::Guarded, server_at).await;
        let _nowhere = scene.lead(Nowhere::Unanswered).await;
        assert!(scene.grants_after(SHORT_STALL).await);
    }
}
