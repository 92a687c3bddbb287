//! Extractors of the application that have the keys of their content.

use std::marker::PhantomData;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{FromRequest, Request};
use axum::routing::post;
use axum::{Json, Router};
use http::StatusCode;
use redlock_core::{Key, Redlock};
use serde::de::DeserializeOwned;
use tower::ServiceExt;
use tower_redlock::{LockResource, Locked, RedlockLayer, delegate_lock_resource};

#[derive(Clone, serde::Deserialize)]
struct Seats(u32, u32);

impl LockResource for Seats {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("seat:{}", self.0))
    }

    fn further_keys(&self) -> Vec<Key> {
        vec![Key::hashed(format!("seat:{}", self.1))]
    }

    fn ttl(&self) -> Option<Duration> {
        Some(Duration::from_secs(7))
    }
}

struct AppJson<T>(T);

delegate_lock_resource!(AppJson<T>);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for AppJson<T> {
    type Rejection = StatusCode;

    async fn from_request(request: Request, state: &S) -> Result<Self, StatusCode> {
        let json = Json::from_request(request, state).await;
        json.map(|Json(body)| Self(body)).map_err(|rejection| rejection.status())
    }
}

#[tokio::test(start_paused = true)]
async fn a_wrapper_locks_all_keys_of_its_content() {
    let redlock = Redlock::in_memory();
    let app = Router::new().route("/", post(async |_: Locked<AppJson<Seats>>| ()));
    let app = app.layer(RedlockLayer::scope_only(redlock.clone()));

    let _held = redlock.lock("seat:2").await.unwrap();
    for (seats, status) in [("[2,3]", 423), ("[1,2]", 423), ("[1,3]", 200)] {
        let request = Request::post("/").header("content-type", "application/json");
        let response = app.clone().oneshot(request.body(Body::from(seats)).unwrap()).await;
        assert_eq!(response.unwrap().status(), status, "{seats}");
    }
}

struct Booking(Seats);
struct Signed<T> {
    body: T,
}
struct Valid<T: Clone, E>(T, PhantomData<E>);
struct Second<T>((), Json<T>);

delegate_lock_resource!(self::Booking);
delegate_lock_resource!(Signed<T>.body);
delegate_lock_resource!(Valid<T, E> where T: Clone);
delegate_lock_resource!(Second<T>.1);

#[test]
fn wrappers_of_each_shape_have_the_keys_and_the_ttl_of_their_content() {
    let all = |of: &dyn LockResource| (of.lock_key(), of.further_keys(), of.ttl());
    let seats = || Seats(1, 2);
    for wrapper in [
        &Booking(seats()) as &dyn LockResource,
        &Signed { body: seats() },
        &Valid(seats(), PhantomData::<()>),
        &Second((), Json(seats())),
        &AppJson(AppJson(seats())),
    ] {
        assert_eq!(all(wrapper), all(&seats()));
    }
}
