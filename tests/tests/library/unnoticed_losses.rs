//! When a release warns that its lock was gone, in virtual time.

use std::time::Duration;

use futures_util::FutureExt;
use redlock_core::Redlock;
use redlock_core::locks::Released;
use redlock_core::testing::Cluster;
use redlock_tests::{Log, own_process};
use tokio::time::{advance, sleep};
use tracing::Level;

pub(crate) const WARNING: &str = "a lock was gone when it was released";

const SECOND: Duration = Duration::from_secs(1);

async fn release_after_a_forced_release(redlock: &Redlock) {
    let guard = redlock.lock("order").await.unwrap();
    redlock.unlock("order", guard.token()).await.unwrap();
    assert_eq!(guard.release().await, Released::AlreadyExpired);
}

#[tokio::test(start_paused = true)]
async fn each_redlock_warns_at_most_once_a_minute() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let cluster = Cluster::new(3);
    let redlock = cluster.redlock();

    for (pause, warnings) in [(0, 1), (0, 1), (58, 1), (2, 2), (1, 2)] {
        sleep(pause * SECOND).await;
        release_after_a_forced_release(&redlock.clone()).await;
        assert_eq!(log.lines(WARNING).len(), warnings, "{}", log.text());
    }

    release_after_a_forced_release(&cluster.redlock()).await;
    assert_eq!(log.lines(WARNING).len(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_release_warns_only_if_a_majority_has_lost_the_key() {
    own_process!();
    for (servers, warnings) in [(1, 0), (2, 1)] {
        let log = Log::listen(Level::WARN);
        let cluster = Cluster::new(3);
        let guard = cluster.redlock().lock("order").await.unwrap();
        sleep(SECOND).await;

        cluster.servers().take(servers).for_each(|server| server.flush());
        guard.release().await;

        assert_eq!(log.lines(WARNING).len(), warnings, "{}", log.text());
    }
}

#[tokio::test(start_paused = true)]
async fn a_release_does_not_warn_if_the_key_expires_while_the_release_is_on_its_way() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let cluster = Cluster::new(1);
    let redlock = cluster.redlock_with(|config| config.server_deadline(SECOND)).unwrap();
    let guard = redlock.lock("order").renew(false).ttl(5 * SECOND).await.unwrap();

    advance(guard.remaining().checked_sub(SECOND / 100).unwrap()).await;
    cluster.server(0).delay(SECOND / 4);
    assert!(!guard.is_lost());

    assert_eq!(guard.release().await, Released::AlreadyExpired);
    assert_eq!(log.lines(WARNING), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_release_does_not_warn_if_nobody_awaits_it_or_no_server_answers() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let cluster = Cluster::new(1);
    let redlock = cluster.redlock();
    let dropped = redlock.lock("dropped").await.unwrap();
    let abandoned = redlock.lock("abandoned").await.unwrap();
    let unanswered = redlock.lock("unanswered").await.unwrap();
    cluster.server(0).flush();

    drop(dropped);
    assert_eq!(abandoned.release().now_or_never(), None);
    sleep(SECOND).await;
    cluster.server(0).pause();

    assert_eq!(unanswered.release().await, Released::Indeterminate);
    assert_eq!(log.lines(WARNING), [""; 0]);
}
