//! The warning about an extractor that loads data before `Locked` takes its lock.

use std::any::type_name;
use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{FromRequestParts, OptionalFromRequestParts, Path};
use axum::routing::{MethodRouter, post};
use axum::{Json, RequestPartsExt, Router};
use futures_util::stream;
use http::{Request, request::Parts};
use redlock_core::{Key, Redlock};
use redlock_tests::{Log, own_process};
use tokio::task::coop::consume_budget;
use tokio::time::sleep;
use tower::ServiceExt;
use tower_redlock::extract::{Permits, Read, Write};
use tower_redlock::idempotency::{IdempotencyLayer, MemoryRecords};
use tower_redlock::{LockResource, Locked, RedlockLayer, delegate_lock_resource};
use tracing::Level;

const QUERY: Duration = Duration::from_millis(5);

#[derive(serde::Deserialize)]
struct Id(u64);

impl LockResource for Id {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("account:{}", self.0))
    }
}

/// Loads the account `ID` without a lock. As an `Option`, the account 0 is missing.
struct Row<const ID: u64>;

impl<const ID: u64> LockResource for Row<ID> {
    fn lock_key(&self) -> Key {
        Id(ID).lock_key()
    }
}

impl<const ID: u64> FromRequestParts<()> for Row<ID> {
    type Rejection = Infallible;

    async fn from_request_parts(_: &mut Parts, (): &()) -> Result<Self, Infallible> {
        sleep(QUERY).await;
        Ok(Self)
    }
}

impl<const ID: u64> OptionalFromRequestParts<()> for Row<ID> {
    type Rejection = Infallible;

    async fn from_request_parts(_: &mut Parts, (): &()) -> Result<Option<Self>, Infallible> {
        sleep(QUERY).await;
        Ok((ID != 0).then_some(Self))
    }
}

struct LocksFirst(Path<Id>);
delegate_lock_resource!(LocksFirst);

impl FromRequestParts<()> for LocksFirst {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, (): &()) -> Result<Self, Infallible> {
        let id = parts.extract::<Locked<Path<Id>>>().await.unwrap();
        sleep(QUERY).await;
        Ok(Self(id.into_inner()))
    }
}

/// Yields only because tokio makes it.
struct OutOfBudget(Id);
delegate_lock_resource!(OutOfBudget);

impl FromRequestParts<()> for OutOfBudget {
    type Rejection = Infallible;

    async fn from_request_parts(_: &mut Parts, (): &()) -> Result<Self, Infallible> {
        for _ in 0..1_000 {
            consume_budget().await;
        }
        Ok(Self(Id(7)))
    }
}

fn once() -> IdempotencyLayer<MemoryRecords> {
    IdempotencyLayer::new(Redlock::in_memory(), MemoryRecords::new()).shared_between_callers()
}

/// Sends two requests for the account 7, with slow bodies, and returns the warnings that they add.
async fn warnings(log: &Log, route: MethodRouter) -> Vec<String> {
    let before = log.lines("may be stale").len();
    let locks = RedlockLayer::scope_only(Redlock::in_memory());
    let app = Router::new().route("/{id}", route).layer(locks);
    for key in ["a", "b"] {
        let body = Body::from_stream(stream::once(async {
            sleep(QUERY).await;
            Ok::<_, Infallible>("7")
        }));
        let request = Request::post("/7").header("content-type", "application/json");
        let request = request.header("idempotency-key", key).body(body).unwrap();
        assert_eq!(app.clone().oneshot(request).await.unwrap().status(), 200);
    }
    log.lines("may be stale").split_off(before)
}

#[tokio::test(start_paused = true)]
async fn a_debug_build_warns_once_for_each_extractor_that_waits_before_its_lock() {
    own_process!();
    let log = Log::listen(Level::WARN);
    for (extractor, route) in [
        (type_name::<Row<1>>(), post(async |_: Locked<Row<1>>| ())),
        (type_name::<Row<2>>(), post(async |_: Option<Locked<Row<2>>>| ())),
        (type_name::<Row<3>>(), post(async |_: Locked<Row<3>, Write>| ())),
        (type_name::<Row<4>>(), post(async |_: Locked<Row<4>, Read>| ())),
        (type_name::<Row<5>>(), post(async |_: Locked<Row<5>, Permits<1>>| ())),
        (type_name::<Row<6>>(), post(async |_: Locked<Row<6>>| ()).layer(once())),
        (type_name::<Row<8>>(), post(async |_: Locked<Path<Id>>, _: Locked<Row<8>>| ())),
        (type_name::<Row<9>>(), post(async |_: Locked<(OutOfBudget, Row<9>)>| ())),
    ] {
        let warnings = warnings(&log, route).await;
        assert_eq!(warnings.len(), usize::from(cfg!(debug_assertions)), "{extractor}");
        assert!(warnings.iter().all(|line| line.contains(extractor)), "{warnings:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn handlers_that_lock_in_time_get_no_warning_about_stale_data() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let by_layer = RedlockLayer::new(Redlock::in_memory(), |_: &Parts| "account:7");

    for (case, route) in [
        ("an id", post(async |_: Locked<Path<Id>>, _: Row<7>| ())),
        ("a body", post(async |_: Locked<Json<Id>>| ())),
        ("an optional body", post(async |_: Option<Locked<Json<Id>>>| ())),
        ("no row", post(async |_: Option<Locked<Row<0>>>| ())),
        ("held by an argument", post(async |_: Locked<Path<Id>>, _: Locked<Row<7>>| ())),
        ("held by the layer", post(async |_: Locked<Row<7>>| ()).layer(by_layer)),
        ("held by the extractor", post(async |_: Locked<LocksFirst>| ())),
        ("permits", post(async |_: Locked<Row<7>, Permits<2>>| ())),
        ("a forced yield", post(async |_: Locked<OutOfBudget>| ())),
    ] {
        assert_eq!(warnings(&log, route).await, [""; 0], "{case}");
    }
}
