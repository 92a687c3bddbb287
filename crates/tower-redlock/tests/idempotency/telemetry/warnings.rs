//! The warnings about mistakes in the use of `IdempotencyLayer`.

use redlock_core::{Config, Redlock};
use redlock_tests::{HANG, Log, own_process};
use tower_redlock::idempotency::{IdempotencyLayer, MemoryRecords};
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

#[tokio::test]
async fn an_interrupted_request_is_logged_once_however_often_it_is_repeated() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let app =
        Work::ungated().app(once(&Store::default()).lock(|lock| Ok(lock.wait(HANG))).unwrap());

    for (key, warnings) in [("a", 1), ("b", 2)] {
        interrupt(&app, keyed(key)).await;
        for _ in 0..3 {
            assert_eq!(send(app.clone(), keyed(key)).await.status(), 409);
        }
        assert_eq!(log.lines("was interrupted").len(), warnings);
    }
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
