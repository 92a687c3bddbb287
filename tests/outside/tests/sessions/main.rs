//! The guide's recipe for a form, with the real tower-sessions.

#[path = "../../../src/testkit/recipe.rs"]
mod recipe;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes, to_bytes};
use axum::extract::State;
use axum::http::header::{CONTENT_TYPE, COOKIE, LOCATION, SET_COOKIE};
use axum::http::{Request, StatusCode, request::Parts};
use axum::middleware::map_request;
use axum::response::{Html, IntoResponse, Redirect, Response};
use axum::routing::post;
use redlock_core::Redlock;
use redlock_outside::{HANG, block_on};
use tokio::sync::{Notify, Semaphore};
use tokio::time::timeout;
use tower::ServiceExt;
use tower_redlock::idempotency::{IdempotencyLayer, REPLAYED};
use tower_redlock::records::MemoryRecords;
use tower_redlock::{RedlockLayer, Rejection};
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
/// A rejection does not tell whether an earlier submission was paid, so the page offers no retry.
fn refusal_page(rejection: &Rejection) -> (StatusCode, Html<&'static str>) {
    let page = r#"<!doctype html>
        <title>Check your orders</title>
        <p>We could not complete this request, but you may have paid already.</p>
        <p>Please check <a href="/orders">your orders</a> before you pay again.</p>"#;
    (rejection.status(), Html(page))
}
// The recipe ends.

/// Asks no database whether the cart is paid, so each cart that stays full is paid again.
async fn checkout(State(state): State<AppState>, session: Session) -> Result<Redirect, ApiError> {
    let Some(cart) = session.get::<Cart>("cart").await? else {
        return Ok(Redirect::to("/cart"));
    };
    let order = state.pay(&cart).await?;
    session.remove_value("cart").await?;
    session.save().await?; // after a double click, the session middleware does not save
    Ok(Redirect::to(&format!("/orders/{order}")))
}

/// A payment provider whose payments wait until the test lets them end.
struct Provider {
    payments: AtomicUsize,
    has_begun: Notify,
    may_end: Semaphore,
}

impl Provider {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            payments: AtomicUsize::new(0),
            has_begun: Notify::new(),
            may_end: Semaphore::new(0),
        })
    }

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

/// Reads the session before the layer runs, as authentication does.
async fn load_session(session: Session, request: Request<Body>) -> Request<Body> {
    session.get_value("user").await.unwrap();
    request
}

fn sessions() -> SessionManagerLayer<MemoryStore> {
    SessionManagerLayer::new(MemoryStore::default())
}

fn shop(state: &AppState, sessions: SessionManagerLayer<MemoryStore>) -> Router {
    let once = IdempotencyLayer::new(Redlock::in_memory(), MemoryRecords::new());
    let once = once.caller(|_: &Parts| "alice");
    // The recipe begins.
    let once = once.key_from("the field `key`", form_key).wait(Duration::from_secs(15));
    // The recipe ends.
    // The recipe begins.
    let once = once.on_rejection(refusal_page);
    // The recipe ends.
    Router::new()
        .route("/cart", post(fill_cart))
        .route("/checkout", post(checkout).route_layer(once))
        .layer(map_request(load_session))
        .layer(sessions)
        .with_state(Arc::clone(state))
}

async fn submit(app: Router, path: &str, cookie: String, form: &'static str) -> Response {
    let request = Request::post(path).header(COOKIE, cookie).body(Body::from(form)).unwrap();
    timeout(HANG, app.oneshot(request)).await.expect("a response in time").unwrap()
}

/// Returns the cookie of a new session with a full cart.
async fn new_cart(app: &Router) -> String {
    let filled = submit(app.clone(), "/cart", String::new(), "").await;
    let (cookie, _) = filled.headers()[SET_COOKIE].to_str().unwrap().split_once(';').unwrap();
    cookie.to_owned()
}

/// Returns the response to the second click. A browser drops the request of the first click when it
/// sends the second.
async fn double_click(app: &Router, provider: &Provider, cookie: &str) -> Response {
    let click = || submit(app.clone(), "/checkout", cookie.to_owned(), "key=first-form");

    let first = tokio::spawn(click());
    timeout(HANG, provider.has_begun.notified()).await.expect("the payment begins");
    first.abort();
    first.await.unwrap_err();

    let second = tokio::spawn(click());
    tokio::task::yield_now().await;
    provider.may_end.add_permits(1);
    second.await.unwrap()
}

#[test]
fn the_guide_has_the_code_that_is_tested() {
    let guide = include_str!("../../../../docs/integrate/existing-application.md");
    recipe::assert_printed(guide, include_str!("main.rs"));
}

#[test]
fn a_double_click_pays_once_and_empties_the_cart() {
    block_on(async {
        let provider = Provider::new();
        let app = shop(&provider, sessions());
        let cookie = new_cart(&app).await;

        let second = double_click(&app, &provider, &cookie).await;
        let later = submit(app, "/checkout", cookie, "key=second-form").await;

        assert_eq!(second.headers()[LOCATION], "/orders/1");
        assert_eq!(second.headers()[REPLAYED], "true");
        assert!(!second.headers().contains_key(SET_COOKIE));
        assert_eq!(later.headers()[LOCATION], "/cart");
        assert_eq!(provider.payments.load(Ordering::SeqCst), 1);
    });
}

#[test]
fn a_double_click_refills_the_cart_if_every_request_saves_an_unlocked_session() {
    block_on(async {
        let provider = Provider::new();
        let app = shop(&provider, sessions().with_always_save(true));
        let cookie = new_cart(&app).await;

        double_click(&app, &provider, &cookie).await;
        let later = submit(app, "/checkout", cookie, "key=second-form").await;

        assert_eq!(later.headers()[LOCATION], "/orders/2");
    });
}

#[test]
fn a_double_click_empties_the_cart_if_every_request_saves_a_locked_session() {
    block_on(async {
        let provider = Provider::new();
        let per_session = RedlockLayer::new(Redlock::in_memory(), |_: &Parts| "session:alice");
        let per_session = per_session.wait(HANG).finish_within(HANG).unwrap();
        let app = shop(&provider, sessions().with_always_save(true)).route_layer(per_session);
        let cookie = new_cart(&app).await;

        let second = double_click(&app, &provider, &cookie).await;
        let later = submit(app, "/checkout", cookie, "key=second-form").await;

        assert_eq!(second.headers()[LOCATION], "/orders/1");
        assert_eq!(later.headers()[LOCATION], "/cart");
        assert_eq!(provider.payments.load(Ordering::SeqCst), 1);
    });
}

#[test]
fn a_changed_form_with_a_used_key_gets_a_page_that_leads_to_the_orders() {
    block_on(async {
        let provider = Provider::new();
        provider.may_end.add_permits(1);
        let app = shop(&provider, sessions());
        let cookie = new_cart(&app).await;

        submit(app.clone(), "/checkout", cookie.clone(), "key=first-form&card=1").await;
        let changed = submit(app, "/checkout", cookie, "key=first-form&card=2").await;

        assert_eq!(changed.status(), StatusCode::UNPROCESSABLE_ENTITY);
        assert_eq!(changed.headers()[CONTENT_TYPE], "text/html; charset=utf-8");
        let page = to_bytes(changed.into_body(), usize::MAX).await.unwrap();
        assert!(String::from_utf8_lossy(&page).contains(r#"<a href="/orders">"#));
        assert_eq!(provider.payments.load(Ordering::SeqCst), 1);
    });
}
