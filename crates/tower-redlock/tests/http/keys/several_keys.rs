//! Requests that lock several keys, on real Redis servers and over real connections.

use std::time::Duration;

use axum::extract::{Path, Query};
use axum::routing::post;
use axum::{Extension, Form, Json, Router};
use futures_util::future::join_all;
use http::request::Parts;
use http::{Request, StatusCode};
use redlock_core::{Key, Redlock};
use redlock_tests::{Fleet, HANG};
use serde::Deserialize;
use tower_redlock::{LockResource, LockScope, Locked, RedlockLayer, Rejection, key};

use crate::support::{Client, redlock_on, serve};

#[derive(Clone, Deserialize)]
struct AccountId(String);

impl LockResource for AccountId {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("account:{}", self.0))
    }
}

#[derive(Clone, Deserialize)]
struct Transfer {
    from: AccountId,
    to: AccountId,
}

impl LockResource for Transfer {
    fn lock_key(&self) -> Key {
        self.from.lock_key()
    }

    fn further_keys(&self) -> Vec<Key> {
        vec![self.to.lock_key()]
    }
}

/// The keys of the accounts in the path, in the order of the path.
fn accounts(parts: &Parts) -> Vec<String> {
    let ids = parts.uri.path().split('/').skip(2);
    ids.map(|id| format!("account:{id}")).collect()
}

async fn by_scope(
    scope: LockScope,
    Path((from, to)): Path<(String, String)>,
) -> Result<(), Rejection> {
    scope.lock_all([format!("account:{from}"), format!("account:{to}")]).await?;
    tokio::task::yield_now().await;
    Ok(())
}

async fn by_argument(_: Locked<Path<(AccountId, AccountId)>>) {
    tokio::task::yield_now().await;
}

/// An application with one route for each way to lock two accounts.
fn transfers(redlock: &Redlock, wait: Duration) -> Router {
    let scopes = RedlockLayer::scope_only(redlock.clone()).wait(wait);
    let layer = RedlockLayer::new(redlock.clone(), accounts).wait(wait);
    Router::new()
        .route("/scope/{from}/{to}", post(by_scope).layer(scopes.clone()))
        .route("/argument/{from}/{to}", post(by_argument).layer(scopes))
        .route("/layer/{from}/{to}", post(async || ()).layer(layer))
}

const ROUTES: [&str; 3] = ["scope", "argument", "layer"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfers_in_both_directions_all_succeed_within_their_wait() {
    let fleet = Fleet::start(3).await;
    let mut instances = Vec::new();
    for _ in 0..2 {
        instances.push(serve(transfers(&redlock_on(&fleet), HANG)).await);
    }

    let transfers = (0..60).map(|number| {
        let address = instances[number % 2];
        let route = ROUTES[number / 2 % 3];
        let path = match number / 6 % 2 {
            0 => format!("/{route}/7/8"),
            _ => format!("/{route}/8/7"),
        };
        async move {
            let response = Client::connect(address).await.send(Request::post(&path), "").await;
            assert_eq!(response.status(), StatusCode::OK, "{path}");
        }
    });
    join_all(transfers).await;

    fleet.eventually_empty(HANG).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_locks_all_of_its_keys_or_none() {
    let fleet = Fleet::start(3).await;
    let redlock = redlock_on(&fleet);
    let mut client = Client::connect(serve(transfers(&redlock, Duration::ZERO)).await).await;

    for held in ["account:7", "account:8"] {
        let guard = redlock.lock(held).await.unwrap();
        for route in ROUTES {
            for path in [format!("/{route}/7/8"), format!("/{route}/8/7")] {
                let response = client.send(Request::post(&path), "").await;
                assert_eq!(response.status(), StatusCode::LOCKED, "{held}: {path}");
                let other = if held == "account:7" { "account:8" } else { "account:7" };
                redlock.lock(other).wait(HANG).await.unwrap().release().await;
            }
        }
        guard.release().await;
    }

    for route in ROUTES {
        let twice = client.send(Request::post(format!("/{route}/7/7")), "").await;
        assert_eq!(twice.status(), StatusCode::OK, "{route}: a key may occur twice");
    }
    fleet.eventually_empty(HANG).await;
}

#[tokio::test]
async fn every_extractor_of_an_id_can_be_locked() {
    let redlock = Redlock::in_memory();
    let transfer = Transfer { from: AccountId("7".into()), to: AccountId("8".into()) };
    let app = Router::new()
        .route("/path/{from}/{to}", post(async |_: Locked<Path<Transfer>>| ()))
        .route("/query", post(async |_: Locked<Query<Transfer>>| ()))
        .route("/form", post(async |_: Locked<Form<Transfer>>| ()))
        .route("/json", post(async |_: Locked<Json<Transfer>>| ()))
        .route("/extension", post(async |_: Locked<Extension<Transfer>>| ()))
        .route("/pair/{id}", post(async |_: Locked<(Path<AccountId>, Query<Transfer>)>| ()))
        .layer(Extension(transfer))
        .layer(RedlockLayer::scope_only(redlock.clone()));
    let mut client = Client::connect(serve(app).await).await;
    let mut send = async |path: &str| {
        let (kind, body) = match path {
            "/form" => ("application/x-www-form-urlencoded", "from=7&to=8"),
            _ => ("application/json", r#"{"from":"7","to":"8"}"#),
        };
        client.send(Request::post(path).header("content-type", kind), body).await.status()
    };
    let paths =
        ["/path/7/8", "/query?from=7&to=8", "/form", "/json", "/extension", "/pair/9?from=7&to=8"];

    for path in paths {
        assert_eq!(send(path).await, StatusCode::OK, "{path}");
        for held in ["account:7", "account:8"] {
            let guard = redlock.lock(held).await.unwrap();
            assert_eq!(send(path).await, StatusCode::LOCKED, "{path}: {held}");
            guard.release().await;
        }
    }

    let _held = redlock.lock("account:9").await.unwrap();
    assert_eq!(send("/pair/9?from=7&to=8").await, StatusCode::LOCKED);
}

#[tokio::test]
async fn keys_that_a_request_holds_already_are_shared() {
    let redlock = Redlock::in_memory();
    let inspected = redlock.clone();
    let handler = async move |scope: LockScope| {
        let [first, second] = [0, 1].map(|index| scope.leases()[index].clone());
        assert_eq!(first.key().as_bytes(), b"account:8", "the order of the key function");
        let all = scope.lock_all(["account:9", "account:7", "account:8", "account:9"]).await?;
        let keys: Vec<_> = all.iter().map(|lease| lease.key().as_bytes().to_vec()).collect();
        assert_eq!(keys, [b"account:9", b"account:7", b"account:8", b"account:9"]);
        assert_eq!(all[1].token(), second.token());
        assert_eq!(all[2].token(), first.token());
        assert_eq!(all[0].token(), all[3].token());

        // An error leaves the earlier locks as they are.
        let _held = inspected.lock("account:0").await?;
        let refused = scope.lock_all(["account:9", "account:0"]).await.unwrap_err();
        assert_eq!(refused.status(), StatusCode::LOCKED);
        assert!(all.iter().all(|lease| !lease.remaining().is_zero()));
        Ok::<_, Rejection>(())
    };
    let app = Router::new().route("/accounts/8/7", post(handler));
    let app = app.layer(RedlockLayer::new(redlock.clone(), accounts));
    let mut client = Client::connect(serve(app).await).await;

    let response = client.send(Request::post("/accounts/8/7"), "").await;

    assert_eq!(response.status(), StatusCode::OK, "{:?}", response.body());
    for key in ["account:7", "account:8", "account:9"] {
        assert!(!redlock.inspect(key).await.unwrap().held, "{key}");
    }
}

#[tokio::test]
async fn the_lease_of_several_locks_is_the_one_that_ends_first() {
    let redlock = Redlock::in_memory();
    let thief = redlock.clone();
    let handler = async move |accounts: Locked<Path<(AccountId, AccountId)>>| {
        assert_eq!(accounts.fencing_token(), None, "each lock has a token of its own");
        let [first, second] = accounts.leases() else { panic!("two leases") };
        assert!(first.fencing_token().is_some() && second.fencing_token().is_some());
        thief.unlock(second.key(), second.token()).await.unwrap();
        second.lost().await;
        accounts.lease().unwrap().key().as_bytes().escape_ascii().to_string()
    };
    let layer = RedlockLayer::scope_only(redlock).on_lost(tower_redlock::layer::Lost::Continue);
    let app = Router::new().route("/{from}/{to}", post(handler)).layer(layer);
    let response = Client::connect(serve(app).await).await.send(Request::post("/7/8"), "").await;

    assert_eq!(response.body(), "account:8");
}

/// For a deployment in which some instances still lock the path.
#[tokio::test]
async fn a_typed_id_is_locked_together_with_the_path() {
    let redlock = Redlock::in_memory();
    let app = Router::new()
        .route("/accounts/{id}", post(async |_: Locked<Path<AccountId>>| ()))
        .layer(RedlockLayer::new(redlock.clone(), key::path()));
    let mut client = Client::connect(serve(app).await).await;

    assert_eq!(client.send(Request::post("/accounts/7"), "").await.status(), StatusCode::OK);

    for key in ["path:/accounts/7", "account:7"] {
        let _held = redlock.lock(key).await.unwrap();
        let response = client.send(Request::post("/accounts/7"), "").await;
        assert_eq!(response.status(), StatusCode::LOCKED, "{key}");
    }
}
