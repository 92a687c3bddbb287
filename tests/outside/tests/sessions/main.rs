//! The guide's recipe for a form, with the real tower-sessions.

#[path = "../../../src/testkit/recipe.rs"]
mod recipe;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::header::{COOKIE, LOCATION, SET_COOKIE};
use axum::http::{Request, StatusCode, request::Parts};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::post;
use redlock_core::Redlock;
use redlock_outside::{HANG, block_on};
use tokio::sync::{Notify, Semaphore};
use tokio::time::timeout;
use tower::ServiceExt;
use tower_redlock::idempotency::{IdempotencyLayer, MemoryRecords, REPLAYED};
use tower_sessions::{MemoryStore, Session, SessionManagerLayer};

type Cart = Vec<String>;
type AppState = Arc<Provider>;

// The recipe begins.
/// Reads a hidden field, which gets a new random value each time that the form is rendered.
fn form_key(_: &Parts, body: &Bytes) -> Option<String> {
    let mut fields: HashMap<String, String> = serde_urlencoded::from_bytes(body).ok()?;
    fields.remove("key")
}
// The recipe ends.

// The recipe begins.
async fn checkout(State(state): State<AppState>, session: Session) -> Result<Redirect, ApiError> {
    let Some(cart) = session.get::<Cart>("cart").await? else {
        return Ok(Redirect::to("/cart"));
    };
    let order = state.pay(&cart).await?;
    session.remove_value("cart").await?;
    session.save().await?; // after a double click, the session middleware does not save
    Ok(Redirect::to(&format!("/orders/{order}")))
}
// The recipe ends.

/// A payment provider whose payments wait until the test lets them end.
struct Provider {
    payments: AtomicUsize,
    has_begun: Notify,
    may_end: Semaphore,
}

impl Provider {
    async fn pay(&self, _: &Cart) -> Result<usize, ApiError> {
        self.has_begun.notify_one();
        let _permit = self.may_end.acquire().await.unwrap();
        Ok(self.payments.fetch_add(1, Ordering::SeqCst) + 1)
    }
}

struct ApiError;

impl From<tower_sessions::session::Error> for ApiError {
    fn from(_: tower_sessions::session::Error) -> Self {
        Self
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        StatusCode::INTERNAL_SERVER_ERROR.into_response()
    }
}

async fn fill_cart(session: Session) {
    session.insert("cart", ["book"]).await.unwrap();
}

fn shop(state: AppState) -> Router {
    let once = IdempotencyLayer::new(Redlock::in_memory(), MemoryRecords::new());
    let once = once.caller(|_: &Parts| "alice");
    // The recipe begins.
    let once = once.key_from("the field `key`", form_key).wait(Duration::from_secs(10));
    // The recipe ends.
    Router::new()
        .route("/cart", post(fill_cart))
        .route("/checkout", post(checkout).route_layer(once))
        .layer(SessionManagerLayer::new(MemoryStore::default()))
        .with_state(state)
}

async fn submit(app: Router, path: &str, cookie: String, form: &'static str) -> Response {
    let request = Request::post(path).header(COOKIE, cookie).body(Body::from(form)).unwrap();
    timeout(HANG, app.oneshot(request)).await.expect("a response in time").unwrap()
}

#[test]
fn the_guide_has_the_code_that_is_tested() {
    let guide = include_str!("../../../../crates/tower-redlock/src/guide/existing_application.md");
    recipe::assert_printed(guide, include_str!("main.rs"));
}

#[test]
fn a_double_click_pays_once_and_empties_the_cart() {
    block_on(async {
        let provider = Arc::new(Provider {
            payments: AtomicUsize::new(0),
            has_begun: Notify::new(),
            may_end: Semaphore::new(0),
        });
        let app = shop(Arc::clone(&provider));
        let filled = submit(app.clone(), "/cart", String::new(), "").await;
        let (cookie, _) = filled.headers()[SET_COOKIE].to_str().unwrap().split_once(';').unwrap();
        let click = |form| tokio::spawn(submit(app.clone(), "/checkout", cookie.to_owned(), form));

        // The browser drops the request of the first click when it sends the second.
        let first = click("key=first-form");
        timeout(HANG, provider.has_begun.notified()).await.expect("the payment begins");
        first.abort();
        first.await.unwrap_err();
        let second = click("key=first-form");
        tokio::task::yield_now().await;
        provider.may_end.add_permits(1);
        let second = second.await.unwrap();
        let later = click("key=second-form").await.unwrap();

        assert_eq!(second.headers()[LOCATION], "/orders/1");
        assert_eq!(second.headers()[REPLAYED], "true");
        assert!(!second.headers().contains_key(SET_COOKIE));
        assert_eq!(later.headers()[LOCATION], "/cart");
        assert_eq!(provider.payments.load(Ordering::SeqCst), 1);
    });
}
