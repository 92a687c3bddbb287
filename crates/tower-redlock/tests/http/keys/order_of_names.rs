//! Whether a handler that holds a lock waits for a second one, if a name is also locked by its hash.

use std::time::Duration;

use axum::Router;
use axum::extract::Path;
use axum::routing::post;
use http::{Request, StatusCode, request::Parts};
use redlock_core::{Key, Redlock};
use serde::Deserialize;
use tokio::time::{Instant, sleep};
use tower_redlock::{LockResource, LockScope, Locked, RedlockLayer, Rejection, key};

use crate::support::send;

const SECOND: Duration = Duration::from_secs(1);
const WAIT: Duration = Duration::from_secs(5);

/// No tenant, a readable one, and one that is hashed itself.
const TENANTS: [Option<&str>; 3] = [None, Some("acme"), Some("Acme Inc")];

/// Pairs of names in ascending order. The first pair has no hashes, and the others have names on
/// both sides of `sha256:`.
fn ascending() -> [[String; 2]; 8] {
    let long = format!("customer:{}", "x".repeat(129));
    [
        ["customer:Jose", "order:42"],
        ["customer:José", "order:42"],
        ["customer:Ann Lee", "order:42"],
        [&long, "order:42"],
        ["account:7", "customer:José"],
        ["customer:Ann Lee", "customer:José"],
        ["customer:José", "customer:Zoë"],
        ["team:1", "user:José"],
    ]
    .map(|names| names.map(String::from))
}

fn name(name: &str) -> Key {
    name.try_into().unwrap()
}

fn layer(redlock: &Redlock, tenant: Option<&'static str>) -> RedlockLayer {
    RedlockLayer::scope_only(redlock.clone()).wait(WAIT).tenant(move |_: &Parts| tenant)
}

/// A route that locks these keys one after the other, and works for `pause` after each.
fn one_by_one(layer: RedlockLayer, keys: Vec<Key>, pause: Duration) -> Router {
    let handler = async move |scope: LockScope| {
        for key in keys {
            scope.lock(key).await?;
            sleep(pause).await;
        }
        Ok::<_, Rejection>(())
    };
    Router::new().route("/", post(handler)).layer(layer)
}

/// Sends a request while a key function's form of the name `busy` is locked for a second.
async fn status_while_busy(
    redlock: &Redlock,
    tenant: Option<&str>,
    busy: &str,
    request: impl Future<Output = axum::response::Response>,
) -> StatusCode {
    let busy = Key::hashed(busy);
    let busy =
        tenant.map_or_else(|| busy.clone(), |tenant| key::of_tenant(&Key::hashed(tenant), &busy));
    let guard = redlock.lock(busy).await.unwrap();
    let release = async {
        sleep(SECOND).await;
        guard.release().await;
    };
    tokio::join!(request, release).0.status()
}

/// Locks `keys` one after the other, while the name `busy` is locked for a second.
async fn status_of(keys: Vec<Key>, busy: &str, tenant: Option<&'static str>) -> StatusCode {
    let redlock = Redlock::in_memory();
    let app = one_by_one(layer(&redlock, tenant), keys, Duration::ZERO);
    status_while_busy(&redlock, tenant, busy, send(app, Request::post("/"))).await
}

#[tokio::test(start_paused = true)]
async fn a_handler_waits_for_a_name_that_sorts_after_its_other_names() {
    let mut refused = Vec::new();

    for tenant in TENANTS {
        for [first, second] in ascending() {
            let status = status_of(vec![name(&first), name(&second)], &second, tenant).await;
            if status != StatusCode::OK {
                refused.push((tenant, first, second));
            }
        }
    }

    assert_eq!(refused, []);
}

#[tokio::test(start_paused = true)]
async fn a_handler_does_not_wait_for_a_name_that_sorts_before_one_of_its_names() {
    for tenant in TENANTS {
        for [first, second] in ascending() {
            for keys in [vec![&*second, &first], vec![&second, "a", &first]] {
                let keys = keys.into_iter().map(name).collect();

                let status = status_of(keys, &first, tenant).await;

                assert_eq!(status, StatusCode::LOCKED, "{tenant:?} {first} {second}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_name_that_the_handler_holds_already_does_not_end_the_wait_of_a_list() {
    let redlock = Redlock::in_memory();
    let handler = async |scope: LockScope| {
        scope.lock_all(["account:7", "customer:José"]).await?;
        scope.lock_all(["order:42", "account:7", "customer:José"]).await.map(drop)
    };
    let app = Router::new().route("/", post(handler)).layer(layer(&redlock, None));

    let status = status_while_busy(&redlock, None, "order:42", send(app, Request::post("/"))).await;

    assert_eq!(status, StatusCode::OK);
}

#[derive(Deserialize)]
struct Customer(String);

impl LockResource for Customer {
    fn lock_key(&self) -> Key {
        name(&format!("customer:{}", self.0))
    }
}

#[tokio::test(start_paused = true)]
async fn the_name_of_an_argument_is_compared_like_that_of_a_handler() {
    let redlock = Redlock::in_memory();
    let handler =
        async |_: Locked<Path<Customer>>, scope: LockScope| scope.lock("order:42").await.map(drop);
    let app = Router::new().route("/{customer}", post(handler)).layer(layer(&redlock, None));

    let request = send(app, Request::post("/Jos%C3%A9"));

    assert_eq!(status_while_busy(&redlock, None, "order:42", request).await, StatusCode::OK);
}

/// Sends two requests at once. Returns their sorted statuses, and the time until both have ended.
async fn race(one: Router, other: Router) -> ([u16; 2], Duration) {
    let began = Instant::now();
    let later = async {
        sleep(SECOND / 2).await;
        send(other, Request::post("/")).await
    };
    let (one, other) = tokio::join!(send(one, Request::post("/")), later);
    let mut statuses = [one, other].map(|response| response.status().as_u16());
    statuses.sort_unstable();
    (statuses, began.elapsed())
}

#[tokio::test(start_paused = true)]
async fn handlers_that_lock_two_names_or_hashes_in_opposite_orders_do_not_deadlock() {
    for form in [name, |name: &str| Key::hashed(name)] {
        for [first, second] in ascending() {
            let layer = layer(&Redlock::in_memory(), None);
            let app = |names: [&str; 2]| one_by_one(layer.clone(), names.map(form).into(), SECOND);

            let (statuses, time) = race(app([&first, &second]), app([&second, &first])).await;

            assert_eq!(statuses, [200, 423], "{first} {second}");
            assert!(time < WAIT, "{first} {second}: {time:?}");
        }
    }
}

/// The list locks `order:42` before `sha256:…`, and the handler locks them in the other order.
#[tokio::test(start_paused = true)]
async fn a_deadlock_between_single_names_and_a_list_of_their_hashes_ends_with_the_first_wait() {
    let names = ["customer:José", "order:42"];
    let layer = layer(&Redlock::in_memory(), None);
    let singles = one_by_one(layer.clone(), names.map(name).into(), SECOND);
    let list = async move |scope: LockScope| scope.lock_all(names.map(Key::hashed)).await.map(drop);
    let list = Router::new().route("/", post(list)).layer(layer);

    let (statuses, time) = race(singles, list).await;

    assert_eq!(statuses, [200, 423]);
    assert!(time < WAIT + 2 * SECOND, "{time:?}");
}
