//! `key::extension` as the key of a lock, as a tenant and as a caller.

use axum::{Extension, Router, routing::post};
use http::request::Parts;
use redlock_core::Redlock;
use redlock_tests::{Log, own_process};
use tower_redlock::{RedlockLayer, key};
use tracing::Level;

use crate::{Store, Work, is_replayed, keyed, once, send};

#[derive(Clone)]
struct User(&'static str);

fn name(user: &User) -> &'static str {
    user.0
}

fn locked(layer: RedlockLayer) -> Router {
    Router::new().route("/", post(async || ())).layer(layer)
}

fn per_user(redlock: &Redlock) -> Router {
    locked(RedlockLayer::new(redlock.clone(), key::extension(name)))
}

fn per_tenant(redlock: &Redlock) -> Router {
    let layer = RedlockLayer::new(redlock.clone(), |_: &Parts| "invoices");
    locked(layer.tenant(key::extension(name)))
}

async fn status(app: &Router, user: &'static str) -> u16 {
    send(app, keyed("k").extension(User(user)), "").await.status().as_u16()
}

#[tokio::test(start_paused = true)]
async fn an_extension_names_a_key_or_a_tenant_without_a_prefix() {
    let redlock = Redlock::in_memory();
    for (app, key) in
        [(per_user(&redlock), "alice"), (per_tenant(&redlock), "tenant:5:alice:invoices")]
    {
        let _held = redlock.lock(key).await.unwrap();

        assert_eq!(status(&app, "alice").await, 423, "{key}");
        assert_eq!(status(&app, "bob").await, 200, "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_extension_may_name_several_keys() {
    let redlock = Redlock::in_memory();
    let keys = key::extension(|user: &User| [user.0, "ledger"]);
    let app = locked(RedlockLayer::new(redlock.clone(), keys));
    let _held = redlock.lock("ledger").await.unwrap();

    assert_eq!(status(&app, "alice").await, 423);
}

#[tokio::test]
async fn an_extension_keeps_the_responses_of_callers_apart() {
    let app = Work::ungated().app(once(&Store::default()).caller(key::extension(name)));

    for (user, is_retry) in [("alice", false), ("bob", false), ("alice", true), ("bob", true)] {
        let response = send(&app, keyed("k").extension(User(user)), "").await;

        assert_eq!(is_replayed(&response), is_retry, "{user}");
    }
}

#[tokio::test]
async fn a_missing_extension_is_a_500_and_the_log_names_its_type_and_the_order_of_the_layers() {
    own_process!();
    let redlock = Redlock::in_memory();
    let work = Work::ungated();

    let per_caller = work.app(once(&Store::default()).caller(key::extension(name)));
    for app in [per_user(&redlock), per_tenant(&redlock), per_caller] {
        let log = Log::listen(Level::ERROR);

        let refused = send(&app, keyed("k"), "").await;

        assert_eq!(refused.status(), 500);
        assert_eq!(work.times(), 0);
        let errors = log.lines("callers::extension_keys::User");
        assert_eq!(errors.len(), 1, "{}", log.text());
        assert!(errors[0].contains("add it to the router after this layer"), "{errors:?}");

        let as_advised = app.layer(Extension(User("alice")));
        assert!(send(&as_advised, keyed("k"), "").await.status().is_success());
    }
}
