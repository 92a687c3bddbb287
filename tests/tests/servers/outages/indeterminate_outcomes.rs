//! If one server has lost a key and another one is silent, the lock may or may not be held. The
//! library reports that the outcome is unknown.

use std::time::Duration;

use redlock_core::config::Safety;
use redlock_core::locks::{LeaseState, Released};
use redlock_core::{Config, ErrorKind, Guard, LockError, Redlock};
use redlock_tests::{Fleet, HANG, LONG_TTL, all_answer, eventually, provision};

/// A lock on three servers. The first has lost it, and the second is silent.
struct Scene {
    fleet: Fleet,
    redlock: Redlock,
    guard: Guard,
}

impl Scene {
    async fn new(safety: Safety) -> Self {
        let fleet = Fleet::start(3).await;
        let config = Config::servers(fleet.urls())
            .key_prefix("")
            .safety(safety)
            .ttl(LONG_TTL)
            .max_ttl(LONG_TTL)
            .label("undecided");
        let config = config.server_deadline(Duration::from_secs(2));
        let redlock = Redlock::new(config.build().unwrap());
        provision(&redlock).await;
        all_answer(&redlock).await;
        let guard = redlock.lock("k").await.unwrap();
        eventually(HANG, "all three keys", async || fleet.total_keys().await == 3).await;
        fleet[0].delete("k").await;
        fleet.pause(1);
        Self { fleet, redlock, guard }
    }
}

/// Checks that the silent server receives the release in the end.
async fn release_reaches_the_silent_server(fleet: &Fleet, redlock: &Redlock) {
    fleet.resume(1);
    fleet.eventually_empty(HANG).await;
    assert_eq!(redlock.shutdown(HANG).await.unreleased, 0);
}

fn assert_undecided(error: &LockError) {
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(
        error.to_string().starts_with("no majority of the servers confirmed the operation ("),
        "{error}"
    );
    // The silent server may be back later, but not immediately.
    assert!(error.retry_after().unwrap() > Duration::ZERO, "{error:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_is_indeterminate_if_a_vote_is_lost_and_a_server_is_silent() {
    for safety in [Safety::Plain, Safety::Guarded] {
        let Scene { fleet, redlock, guard } = Scene::new(safety).await;
        let still_valid = guard.remaining();
        assert!(still_valid > Duration::from_secs(8), "{still_valid:?}");
        assert_eq!(guard.release().await, Released::Indeterminate, "{safety:?}");
        release_reaches_the_silent_server(&fleet, &redlock).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unlock_by_token_is_indeterminate_if_a_vote_is_lost_and_a_server_is_silent() {
    for safety in [Safety::Plain, Safety::Guarded] {
        let Scene { fleet, redlock, guard } = Scene::new(safety).await;
        let token = guard.into_token();
        let unlocked = redlock.unlock("k", &token).await.unwrap();
        assert_eq!(unlocked, Released::Indeterminate, "{safety:?}");
        release_reaches_the_silent_server(&fleet, &redlock).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_extension_is_unavailable_and_not_lost_if_a_vote_is_lost_and_a_server_is_silent() {
    for safety in [Safety::Plain, Safety::Guarded] {
        let scene = Scene::new(safety).await;

        assert_undecided(&scene.guard.extend(LONG_TTL).await.unwrap_err());
        assert_eq!(scene.guard.state(), LeaseState::Jeopardy);

        let token = scene.guard.token().clone();
        assert_undecided(&scene.redlock.extend("k", &token, LONG_TTL).await.unwrap_err());
        assert!(scene.guard.remaining() > Duration::ZERO);
        drop(scene.guard);
        release_reaches_the_silent_server(&scene.fleet, &scene.redlock).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_inspection_fails_if_a_silent_server_may_decide_whether_the_key_is_held() {
    for safety in [Safety::Plain, Safety::Guarded] {
        let scene = Scene::new(safety).await;

        assert_undecided(&scene.redlock.inspect("k").await.unwrap_err());

        scene.fleet.resume(1);
        let held = eventually(HANG, "an answer", async || scene.redlock.inspect("k").await).await;
        assert!(held.held, "the silent server held it");
        scene.guard.release().await;
        scene.fleet.eventually_empty(HANG).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_inspection_reports_no_expiry_for_a_key_that_never_expires() {
    let fleet = Fleet::start(3).await;
    let config = Config::servers(fleet.urls())
        .key_prefix("")
        .safety(Safety::Plain)
        .ttl(LONG_TTL)
        .max_ttl(LONG_TTL);
    let config = config.server_deadline(Duration::from_secs(2));
    let redlock = Redlock::new(config.build().unwrap());
    all_answer(&redlock).await;

    for server in &fleet {
        let mut set = redis::cmd("SET");
        let set = set.arg("k").arg("without expiry");
        set.exec_async(&mut server.connection().await).await.unwrap();
    }
    let inspection = redlock.inspect("k").await.unwrap();

    assert!(inspection.held);
    assert_eq!(inspection.free_in, None);

    let error = redlock.try_lock("k").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Contended);
    assert_eq!(error.retry_after(), None);
}
