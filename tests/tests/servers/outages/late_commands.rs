//! A command that was abandoned after a timeout arrives later, after the command that should undo
//! it.
//!
//! The order of two connections is not guaranteed. Commands on the first one may arrive long after
//! the client has connected again. For each test there is another one with a naive client, which
//! shows that the harm is certain without the defense.

use std::time::Duration;

use futures_util::future::join_all;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Client, Cmd, RedisResult, Value, cmd};
use redlock_core::config::Safety;
use redlock_core::{Config, ErrorKind, Redlock};
use redlock_tests::{
    HANG, LONG_TTL, Proxy, RedisServer, ServerOptions, all_answer, eventually, provision,
};
use tokio::time::timeout;

/// Rounds consist mostly of waiting, so several scenes run concurrently.
const SCENES: usize = 5;
const ROUNDS: usize = 10;
const ALL: usize = SCENES * ROUNDS;

/// A connection without an answer is abandoned after this time.
const DEADLINE: Duration = Duration::from_millis(250);

const WITHOUT_CLIENT_KILL: &str = "user default on nopass ~* &* +@all -client +client|id";

/// A server behind a network that can hold requests.
struct Scene {
    server: RedisServer,
    proxy: Proxy,
    safety: Safety,
}

impl Scene {
    async fn new(options: ServerOptions, safety: Safety) -> Self {
        let server = options.start().await;
        let proxy = Proxy::in_front_of(&server).await;
        Self { server, proxy, safety }
    }

    /// The server may close the abandoned connection. No other right is needed.
    async fn plain() -> Self {
        Self::new(RedisServer::options(), Safety::Plain).await
    }

    async fn guarded() -> Self {
        Self::new(RedisServer::options(), Safety::Guarded).await
    }

    /// Held requests are lost when the client closes the connection.
    async fn severing() -> Self {
        let scene = Self::plain().await;
        Self { proxy: scene.proxy.severing(), ..scene }
    }

    /// The server may not close the abandoned connection.
    async fn without_client_kill(safety: Safety) -> Self {
        Self::new(RedisServer::options().acl(WITHOUT_CLIENT_KILL), safety).await
    }

    async fn plain_without_client_kill() -> Self {
        Self::without_client_kill(Safety::Plain).await
    }

    async fn guarded_without_client_kill() -> Self {
        Self::without_client_kill(Safety::Guarded).await
    }

    async fn redlock(&self) -> Redlock {
        let config = Config::servers([self.proxy.url().as_str()])
            .key_prefix("")
            .safety(self.safety)
            .ttl(LONG_TTL)
            .max_ttl(LONG_TTL)
            .server_deadline(DEADLINE)
            .reconnection_interval(Duration::from_millis(1), Duration::from_millis(5));
        let redlock = Redlock::new(config.build().unwrap());
        provision(&redlock).await;
        redlock.lock("it grants").wait(HANG).await.unwrap().release().await;
        all_answer(&redlock).await;
        redlock
    }

    /// A connection of a naive client.
    async fn connection(&self) -> MultiplexedConnection {
        let client = Client::open(self.proxy.url()).unwrap();
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(HANG))
            .set_response_timeout(Some(HANG));
        client.get_multiplexed_async_connection_with_config(&config).await.unwrap()
    }

    /// Sends a command that is held, and abandons the connection.
    async fn abandon(&self, command: &Cmd) {
        let mut connection = self.connection().await;
        self.proxy.hold_open_connections();
        let is_held = eventually(HANG, "a held request", async || self.proxy.held_requests() > 0);
        tokio::select! {
            answer = command.query_async::<Value>(&mut connection) => panic!("it passed: {answer:?}"),
            () = is_held => {}
        }
    }

    /// Sends a command on a new connection.
    async fn execute(&self, command: &Cmd) -> RedisResult<Value> {
        command.query_async(&mut self.connection().await).await
    }

    /// Delivers the held requests, and waits until the server has run them or refused to.
    async fn deliver_held(&self) {
        self.proxy.release();
        eventually(HANG, "the last byte", async || self.proxy.held_requests() == 0).await;
        // After the first answer the server has handled its other connections.
        self.server.keys().await;
        self.server.keys().await;
    }
}

/// The total harm in all rounds.
async fn harm(scene: impl AsyncFn() -> Scene, run: impl AsyncFn(&Scene) -> usize) -> usize {
    let scenes = join_all((0..SCENES).map(async |_| run(&scene().await).await));
    scenes.await.into_iter().sum()
}

fn names() -> impl Iterator<Item = String> {
    (0..ROUNDS).map(|round| format!("key:{round}"))
}

fn set(key: &str) -> Cmd {
    let mut set = cmd("SET");
    set.arg(key).arg("a token").arg("NX").arg("PX").arg(600_000);
    set
}

fn delete_if_ours(key: &str) -> Cmd {
    const SCRIPT: &str =
        "return redis.call('get', KEYS[1]) == ARGV[1] and redis.call('del', KEYS[1])";
    let mut eval = cmd("EVAL");
    eval.arg(SCRIPT).arg(1).arg(key).arg("a token");
    eval
}

/// The number of keys that are left by acquisitions that timed out and were released.
async fn orphans_of_acquisitions(scene: &Scene) -> usize {
    let redlock = scene.redlock().await;
    let mut orphans = 0;
    for key in names() {
        scene.proxy.hold_open_connections();
        let error = redlock.try_lock(&key).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        // The server votes again as soon as it has received the release.
        all_answer(&redlock).await;
        scene.deliver_held().await;
        orphans += usize::from(scene.server.get(&key).await.is_some());
        all_answer(&redlock).await;
    }
    orphans
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plain_acquisition_that_arrives_after_its_release_leaves_no_key() {
    assert_eq!(harm(Scene::plain, orphans_of_acquisitions).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guarded_acquisition_that_arrives_after_its_release_leaves_no_key() {
    assert_eq!(harm(Scene::guarded, orphans_of_acquisitions).await, 0);
}

/// The number of keys that are left after a full server received the release.
async fn orphans_on_a_full_server(scene: &Scene) -> usize {
    let redlock = scene.redlock().await;
    let mut orphans = 0;
    for key in names().take(3) {
        scene.proxy.hold_open_connections();
        let error = redlock.try_lock(&key).await.unwrap_err();
        scene.server.config_set("maxmemory", "1").await;
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        all_answer(&redlock).await;
        scene.server.config_set("maxmemory", "0").await;
        scene.deliver_held().await;
        let is_free = async || scene.server.get(&key).await.is_none();
        orphans +=
            usize::from(timeout(HANG / 2, eventually(HANG, "no key", is_free)).await.is_err());
        all_answer(&redlock).await;
    }
    orphans
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_acquisition_that_arrives_after_a_full_server_refused_its_release_leaves_no_key() {
    assert_eq!(harm(Scene::guarded, orphans_on_a_full_server).await, 0);
}

/// The defense needs the right to `CLIENT KILL`. Without it the key stays for its TTL.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_client_kill_a_late_acquisition_leaves_its_key() {
    assert_eq!(harm(Scene::plain_without_client_kill, orphans_of_acquisitions).await, ALL);
    assert_eq!(harm(Scene::guarded_without_client_kill, orphans_of_acquisitions).await, ALL);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_acquisition_that_is_lost_with_its_connection_leaves_no_key() {
    assert_eq!(harm(Scene::severing, orphans_of_acquisitions).await, 0);
}

async fn orphans_of_a_naive_client(scene: &Scene) -> usize {
    let mut orphans = 0;
    for key in names() {
        scene.abandon(&set(&key)).await;
        scene.execute(&delete_if_ours(&key)).await.unwrap();
        scene.deliver_held().await;
        orphans += usize::from(scene.server.get(&key).await.is_some());
    }
    orphans
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_naive_client_leaves_every_key_of_a_late_acquisition() {
    assert_eq!(harm(Scene::plain, orphans_of_a_naive_client).await, ALL);
}

/// The number of locks that the release of an earlier lock deleted.
async fn deleted_locks(scene: &Scene) -> usize {
    let redlock = scene.redlock().await;
    let mut deleted = 0;
    let mut held = 0;
    for key in names() {
        let first = redlock.lock(&key).wait(HANG).await.unwrap();
        scene.proxy.hold_open_connections();
        first.release().await;
        // On a busy machine the connection may have been lost before.
        held += usize::from(scene.proxy.held_requests() > 0);
        let second = redlock.lock(&key).wait(HANG).await.unwrap();
        scene.deliver_held().await;
        let kept = scene.server.get(&key).await;
        deleted += usize::from(kept.as_deref() != Some(second.token().as_str()));
        second.release().await;
    }
    assert!(held >= 3, "only {held} releases were late");
    deleted
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_release_does_not_delete_the_next_lock() {
    assert_eq!(harm(Scene::plain, deleted_locks).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_client_kill_a_late_release_does_not_delete_the_next_lock() {
    assert_eq!(harm(Scene::plain_without_client_kill, deleted_locks).await, 0);
    assert_eq!(harm(Scene::guarded_without_client_kill, deleted_locks).await, 0);
}

async fn deleted_locks_of_a_naive_client(scene: &Scene) -> usize {
    let mut deleted = 0;
    for key in names() {
        scene.execute(&set(&key)).await.unwrap();
        scene.abandon(&delete_if_ours(&key)).await;
        scene.execute(&delete_if_ours(&key)).await.unwrap();
        assert_eq!(scene.execute(&set(&key)).await, Ok(Value::Okay));
        scene.deliver_held().await;
        deleted += usize::from(scene.server.get(&key).await.is_none());
    }
    deleted
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_naive_client_that_reuses_its_token_deletes_every_next_lock() {
    assert_eq!(harm(Scene::plain, deleted_locks_of_a_naive_client).await, ALL);
}

/// The number of keys that exist again after their release.
async fn restored_keys(scene: &Scene) -> usize {
    let redlock = scene.redlock().await;
    let mut restored = 0;
    let mut held = 0;
    for key in names() {
        let guard = redlock.lock(&key).wait(HANG).await.unwrap();
        scene.proxy.hold_open_connections();
        let error = guard.extend(LONG_TTL).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        // On a busy machine the connection may have been lost before.
        held += usize::from(scene.proxy.held_requests() > 0);
        guard.release().await;
        all_answer(&redlock).await;
        assert_eq!(scene.server.get(&key).await, None);
        scene.deliver_held().await;
        restored += usize::from(scene.server.get(&key).await.is_some());
        all_answer(&redlock).await;
    }
    assert!(held > 0, "no extension was late");
    restored
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_extension_does_not_restore_a_released_key() {
    assert_eq!(harm(Scene::plain, restored_keys).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_client_kill_a_late_extension_does_not_restore_a_released_key() {
    assert_eq!(harm(Scene::plain_without_client_kill, restored_keys).await, 0);
    assert_eq!(harm(Scene::guarded_without_client_kill, restored_keys).await, 0);
}

async fn restored_keys_of_a_naive_client(scene: &Scene) -> usize {
    let mut restored = 0;
    for key in names() {
        scene.execute(&set(&key)).await.unwrap();
        // An extension with SET also sets a missing key.
        scene.abandon(&set(&key)).await;
        scene.execute(&delete_if_ours(&key)).await.unwrap();
        scene.deliver_held().await;
        restored += usize::from(scene.server.get(&key).await.is_some());
    }
    restored
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_naive_client_that_extends_with_set_restores_every_released_key() {
    assert_eq!(harm(Scene::plain, restored_keys_of_a_naive_client).await, ALL);
}
