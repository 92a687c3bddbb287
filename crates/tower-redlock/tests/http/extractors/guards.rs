//! `Locked` values that outlive their handler, in a task or a stream.

use std::convert::Infallible;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Path;
use axum::routing::{MethodRouter, post};
use futures_util::stream;
use http::StatusCode;
use redlock_core::Redlock;
use redlock_core::testing::Cluster;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::time::{sleep, timeout};
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::MemoryRecords;
use tower_redlock::{Locked, RedlockLayer, key};

use crate::support::{send, text};
use crate::{AccountId, is_held, with_key};

type Account = Locked<Path<AccountId>>;

const WRITE: Duration = Duration::from_millis(500);
/// Several times the TTL of an account.
const LONG: Duration = Duration::from_secs(60);
/// Enough for a release in the background, and far less than the TTL.
const MOMENT: Duration = Duration::from_millis(100);

/// Returns a route that hands its argument to the test, as it would to a task.
fn handing_over() -> (MethodRouter, UnboundedReceiver<Account>) {
    let (sender, receiver) = unbounded_channel();
    (post(async move |account: Account| sender.send(account).ok().unwrap()), receiver)
}

fn locks(redlock: &Redlock) -> RedlockLayer {
    RedlockLayer::scope_only(redlock.clone())
}

fn once(redlock: &Redlock) -> IdempotencyLayer {
    IdempotencyLayer::new(redlock.clone(), MemoryRecords::new()).shared_between_callers()
}

/// Returns the route under each arrangement of layers, with its name.
fn stacks(route: &MethodRouter, redlock: &Redlock) -> [(&'static str, Router); 6] {
    let app = || Router::new().route("/{id}", route.clone());
    let per_path = RedlockLayer::new(redlock.clone(), key::path());
    [
        ("alone", app().layer(locks(redlock))),
        ("detached", app().layer(locks(redlock).finish_within(LONG * 2).unwrap())),
        ("only recorded", app().layer(once(redlock))),
        ("recorded outside", app().layer(locks(redlock)).layer(once(redlock))),
        ("recorded inside", app().layer(once(redlock)).layer(locks(redlock))),
        ("inside of a key", app().layer(locks(redlock)).layer(per_path)),
    ]
}

#[tokio::test(start_paused = true)]
async fn an_argument_in_a_task_keeps_its_lock_until_it_is_dropped() {
    let redlock = Redlock::in_memory();
    let (route, mut accounts) = handing_over();

    for (name, app) in stacks(&route, &redlock) {
        assert_eq!(send(app, with_key("/7", "1")).await.status(), StatusCode::OK, "{name}");
        let account = accounts.recv().await.unwrap();
        sleep(LONG).await;
        assert!(is_held(&redlock, "account:7").await, "{name}");
        assert!(account.ensure(WRITE).is_ok(), "{name}");
        assert!(!is_held(&redlock, "path:/7").await, "{name}");

        drop(account);
        sleep(MOMENT).await;
        assert!(!is_held(&redlock, "account:7").await, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_argument_in_a_stream_keeps_its_lock_until_the_stream_ends() {
    let redlock = Redlock::in_memory();
    let export = async |account: Account| {
        let line = async move { Ok::<_, Infallible>(account.ensure(WRITE).is_ok().to_string()) };
        Body::from_stream(stream::once(line))
    };
    let app = Router::new().route("/{id}", post(export)).layer(locks(&redlock));

    let read = send(app.clone(), with_key("/7", "1")).await;
    let unread = send(app.clone(), with_key("/8", "1")).await;
    assert_eq!(send(app, with_key("/7", "2")).await.status(), StatusCode::LOCKED);

    assert_eq!(text(read).await, "true");
    drop(unread);
    sleep(MOMENT).await;
    assert!(!is_held(&redlock, "account:7").await);
    assert!(!is_held(&redlock, "account:8").await);
}

#[tokio::test(start_paused = true)]
async fn an_argument_in_a_task_is_bound_by_max_hold() {
    let redlock = Redlock::in_memory();
    let (route, mut accounts) = handing_over();
    let app = Router::new().route("/{id}", route).layer(locks(&redlock).max_hold(LONG).unwrap());

    send(app, with_key("/7", "1")).await;
    let account = accounts.recv().await.unwrap();
    sleep(LONG * 2).await;

    assert!(account.ensure(WRITE).is_err());
    assert!(!is_held(&redlock, "account:7").await);
}

#[tokio::test(start_paused = true)]
async fn an_argument_in_a_task_outlasts_a_stopped_handler_and_delays_no_shutdown() {
    let redlock = Redlock::in_memory();
    let (sender, mut accounts) = unbounded_channel();
    let handler = async move |account: Account| {
        sender.send(account).ok().unwrap();
        std::future::pending::<()>().await;
    };
    let layer = locks(&redlock);
    let app = Router::new().route("/{id}", post(handler)).layer(layer.clone());

    timeout(MOMENT, send(app, with_key("/7", "1"))).await.unwrap_err();
    let account = accounts.recv().await.unwrap();
    timeout(LONG, layer.detached().finished()).await.expect("the handler is stopped");

    sleep(LONG).await;
    assert!(account.ensure(WRITE).is_ok());
    drop(account);
    sleep(MOMENT).await;
    assert!(!is_held(&redlock, "account:7").await);
}

#[tokio::test(start_paused = true)]
async fn an_ordinary_handler_releases_its_lock_before_it_responds() {
    // With slow servers, a release in the background would return at once.
    let delay = Duration::from_millis(10);
    let cluster = Cluster::new(1);
    let redlock = cluster.redlock();
    let (sender, mut returns) = unbounded_channel();
    let handler = async move |account: Account| {
        sender.send(tokio::time::Instant::now()).unwrap();
        account.0.0.clone()
    };
    cluster.server(0).delay(delay);

    for (name, app) in stacks(&post(handler), &redlock) {
        assert_eq!(send(app, with_key("/7", "1")).await.status(), StatusCode::OK, "{name}");

        assert!(returns.recv().await.unwrap().elapsed() >= delay, "{name}");
        assert!(!is_held(&redlock, "account:7").await, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_inner_value_of_an_argument_keeps_no_lock() {
    let redlock = Redlock::in_memory();
    let (sender, mut ids) = unbounded_channel();
    let inside = redlock.clone();
    let handler = async move |account: Account| {
        sender.send(account.into_inner()).ok().unwrap();
        is_held(&inside, "account:7").await.to_string()
    };
    let app = Router::new().route("/{id}", post(handler)).layer(locks(&redlock));

    let response = send(app, with_key("/7", "1")).await;
    let _id = ids.recv().await.unwrap();

    assert_eq!(text(response).await, "true");
    assert!(!is_held(&redlock, "account:7").await);
}

#[tokio::test(start_paused = true)]
async fn the_last_clone_of_an_argument_releases_its_lock() {
    let redlock = Redlock::in_memory();
    let (sender, mut accounts) = unbounded_channel();
    let handler = async move |account: Locked<axum::Extension<Ledger>>| {
        sender.send([account.clone(), account]).ok().unwrap();
    };
    let app = Router::new().route("/", post(handler)).layer(locks(&redlock));
    send(app, with_key("/", "1").extension(Ledger)).await;
    let [first, second] = accounts.recv().await.unwrap();

    drop(second);
    sleep(MOMENT).await;
    assert!(is_held(&redlock, "ledger").await);

    drop(first);
    sleep(MOMENT).await;
    assert!(!is_held(&redlock, "ledger").await);
}

#[derive(Clone)]
struct Ledger;

impl tower_redlock::LockResource for Ledger {
    fn lock_key(&self) -> redlock_core::Key {
        redlock_core::Key::hashed("ledger")
    }
}
