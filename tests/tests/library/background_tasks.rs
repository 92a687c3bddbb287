//! Background tasks that panic or lose their runtime are reported and restarted.
//!
//! The log of the application panics here, because the library calls it from all of its tasks.

use std::fmt::Debug;
use std::sync::LazyLock;
use std::time::Duration;

use parking_lot::Mutex;
use redlock_core::config::{CheckPolicy, ConfigBuilder, Safety, ServerCheck};
use redlock_core::locks::Released;
use redlock_core::{Config, Redlock};
use redlock_tests::{HANG, RedisServer, eventually, own_process};
use tokio::runtime::Runtime;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout};
use tracing::field::Field;
use tracing::{Event, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

/// Pairs of texts. The log panics at an event that contains both.
static POISON: LazyLock<Mutex<Vec<[String; 2]>>> = LazyLock::new(|| {
    tracing_subscriber::registry().with(Log).init();
    Mutex::default()
});

struct Log;

impl<S: Subscriber> Layer<S> for Log {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut text = String::new();
        let mut write = |field: &Field, value: &dyn Debug| text += &format!("{field}={value:?} ");
        event.record(&mut write);
        let is_poison = |both: &[String; 2]| both.iter().all(|part| text.contains(part));
        let panics = POISON.lock().iter().any(is_poison);
        assert!(!panics, "the log is full");
    }
}

fn poison(about: impl Into<String>, event: &str) {
    POISON.lock().push([about.into(), event.to_owned()]);
}

fn heal(about: &str) {
    POISON.lock().retain(|[poisoned, _]| poisoned != about);
}

fn address(server: &RedisServer) -> String {
    format!("127.0.0.1:{}", server.port())
}

fn config(server: &RedisServer) -> ConfigBuilder {
    Config::servers([server.url()])
        .key_prefix("")
        .safety(Safety::Plain)
        .server_deadline(Duration::from_secs(2))
        .reconnection_interval(Duration::from_millis(5), Duration::from_millis(20))
}

async fn locks(redlock: &Redlock) {
    let guard = eventually(HANG, "a lock", async || redlock.try_lock("order").await).await;
    assert_eq!(guard.release().await, Released::Released);
}

#[tokio::test]
async fn a_panic_while_connecting_is_reported_with_its_message_and_not_as_a_timeout() {
    own_process!();
    let server = RedisServer::start().await;
    poison(address(&server), "server check failed");
    let config = config(&server).check(ServerCheck::Persistence, CheckPolicy::Warn);
    let redlock = Redlock::new(config.build().unwrap());

    for _ in 0..3 {
        let error = redlock.try_lock("order").await.unwrap_err().to_string();
        assert!(error.contains("connecting panicked: the log is full"), "{error}");
        assert!(!error.contains("within"), "{error}");
    }
    heal(&address(&server));
    locks(&redlock).await;
}

#[tokio::test]
async fn a_panic_in_the_connection_task_is_reported_and_the_server_votes_again() {
    own_process!();
    let server = RedisServer::start().await;
    let redlock = Redlock::new(config(&server).build().unwrap());

    locks(&redlock).await;
    poison(address(&server), "server is unavailable");
    server.kill();
    let is_reported = async {
        let cause = "connection task panicked: the log is full";
        while !redlock.try_lock("order").await.unwrap_err().to_string().contains(cause) {
            // Not for longer, because the next refused connection replaces the cause.
            yield_now().await;
        }
    };
    timeout(HANG, is_reported).await.expect("the panic is the cause");
    heal(&address(&server));
    server.restart().await;
    locks(&redlock).await;
}

#[tokio::test]
async fn a_panic_at_the_loss_of_a_lock_neither_hides_the_loss_nor_stops_other_renewals() {
    own_process!();
    const TTL: Duration = Duration::from_secs(6);
    let server = RedisServer::start().await;
    let config = config(&server).ttl(TTL).label("full-log");
    let redlock = Redlock::new(config.build().unwrap());
    let lock = async |key| redlock.lock(key).await;

    let kept = eventually(HANG, "a lock", async || lock("kept").await).await;
    let lost = lock("lost").await.unwrap();
    poison("full-log", "lock lost");
    server.delete("lost").await;
    timeout(HANG, lost.lease().lost()).await.expect("the loss is announced");
    let since = Instant::now();
    eventually(HANG, "some renewals", async || {
        assert!(!kept.lease().is_lost());
        since.elapsed() > 2 * TTL
    })
    .await;
    heal("full-log");

    assert_eq!(kept.release().await, Released::Released);
}

#[test]
fn a_server_that_was_down_when_a_runtime_ended_votes_in_the_next_runtime() {
    own_process!();
    let first = Runtime::new().unwrap();
    let server = first.block_on(RedisServer::start());
    let redlock = Redlock::new(config(&server).build().unwrap());

    server.kill();
    first.block_on(async {
        eventually(HANG, "the server to be away", async || {
            let error = redlock.try_lock("order").await.expect_err("the server is away");
            error.to_string().contains("refused")
        })
        .await;
    });
    drop(first);
    Runtime::new().unwrap().block_on(async {
        server.restart().await;
        locks(&redlock).await;
    });
}

#[tokio::test]
async fn a_panic_at_a_release_does_not_keep_the_key_locked() {
    own_process!();
    let server = RedisServer::start().await;
    let redlock = Redlock::new(config(&server).build().unwrap());
    let lock = async || redlock.try_lock("order").name("poisoned").await;

    let guard = eventually(HANG, "a lock", lock).await;
    poison("poisoned", "lock released");
    drop(guard);
    heal("poisoned");
    locks(&redlock).await;
}
