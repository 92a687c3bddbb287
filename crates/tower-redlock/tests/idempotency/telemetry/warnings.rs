//! The warnings about mistakes in the use of `IdempotencyLayer`.

use redlock_core::{Config, Redlock};
use redlock_tests::{HANG, Log, own_process};
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::MemoryRecords;
use tracing::Level;

use crate::callers::default_callers::interrupt;
use crate::support::send;
use crate::{Store, Work, keyed, once};

#[tokio::test]
async fn records_in_memory_beside_real_lock_servers_are_logged_once() {
    own_process!();
    let log = Log::listen(Level::INFO);

    // Without a runtime, it does not connect.
    let on_servers =
        || Redlock::new(Config::servers(["redis://127.0.0.1:1"]).key_prefix("").build().unwrap());
    let on_servers = std::thread::spawn(on_servers).join().unwrap();
    for (redlock, warnings) in [(Redlock::in_memory(), 0), (on_servers.clone(), 1), (on_servers, 1)]
    {
        let _layer = IdempotencyLayer::new(redlock, MemoryRecords::new());
        assert_eq!(log.text().matches("`RedisRecords` in production").count(), warnings);
    }
}

#[tokio::test(start_paused = true)]
async fn each_refused_retry_after_the_first_is_logged_with_the_level_debug() {
    own_process!();
    let log = Log::listen(Level::DEBUG);
    let app =
        Work::ungated().app(once(&Store::default()).lock(|lock| Ok(lock.wait(HANG))).unwrap());

    for key in ["a", "b"] {
        interrupt(&app, keyed(key)).await;
        for _ in 0..3 {
            assert_eq!(send(app.clone(), keyed(key)).await.status(), 409);
        }
    }

    let events = log.lines("a request was interrupted");
    assert_eq!(events.len(), 6);
    assert_eq!(events.iter().filter(|event| event.contains(" WARN ")).count(), 1);
}

#[tokio::test]
async fn responses_that_are_too_large_are_logged_once_for_each_route() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let app = Work::ungated().app(once(&Store::default()).max_response_body(0));
    for (path, key, warnings) in [("/", "a", 1), ("/", "b", 1), ("/other", "c", 2)] {
        send(app.clone(), keyed(key).uri(path)).await;
        assert_eq!(log.lines("`max_response_body`").len(), warnings, "{key}");
    }
}
