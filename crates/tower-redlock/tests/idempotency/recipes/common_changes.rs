//! The table of `docs/locks/middleware.md#common-settings`. Each test runs the code of one row.

use std::error::Error;
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use axum::{Router, routing::any};
use http::{Method, Request};
use redlock_core::{Config, Redlock, testing::Cluster};
use redlock_tests::assert_printed;
use tokio::time::sleep;
use tower_redlock::{LockScope, RedlockLayer};

use super::{faulty, status_of};
use crate::support::{send, text};

const KEYS: &str = include_str!("../../../../../docs/locks/keys.md");
const MIDDLEWARE: &str = include_str!("../../../../../docs/locks/middleware.md");
const SOURCE: &str = include_str!("common_changes.rs");

// The recipe begins.
use axum::http::{StatusCode, request::Parts};

fn signed_in_user(request: &Parts) -> Result<String, (StatusCode, &'static str)> {
    match request.extensions.get::<User>() {
        Some(user) => Ok(format!("user:{}", user.id)),
        None => Err((StatusCode::UNAUTHORIZED, "sign in first")),
    }
}
// The recipe ends.

#[derive(Clone)]
struct User {
    id: u64,
}

struct ApiError(StatusCode, String);

impl ApiError {
    fn new(status: StatusCode, message: &str) -> Self {
        Self(status, format!("our error: {message}"))
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (self.0, self.1).into_response()
    }
}

fn layer(redlock: &Redlock) -> RedlockLayer {
    RedlockLayer::new(redlock.clone(), |_: &Parts| "account:7")
}

fn app(layer: RedlockLayer) -> Router {
    Router::new().route("/", any(faulty)).route_layer(layer)
}

#[test]
fn each_row_of_the_table_has_the_code_that_is_tested() {
    let without_spaces = |code: &str| code.split_whitespace().collect::<String>();
    let (_, table) = MIDDLEWARE.split_once("| to | write |\n|---|---|\n").unwrap();

    let rows: Vec<_> = table.lines().take_while(|line| line.starts_with('|')).collect();
    assert_eq!(rows.len(), 6);

    for row in rows {
        let (_, cell) = row.rsplit_once(" | ").unwrap();
        let code = cell.split('`').nth(1).unwrap().replace("\\|", "|");
        assert!(without_spaces(SOURCE).contains(&without_spaces(&code)), "no test runs {code}");
    }

    assert_printed(KEYS, SOURCE);
}

#[tokio::test(start_paused = true)]
async fn a_request_waits_for_five_seconds_instead_of_getting_a_423() {
    let redlock = Redlock::in_memory();
    let waiting = app(layer(&redlock).wait(Duration::from_secs(5)));
    for (seconds, status) in [(4, 200), (6, 423)] {
        let held = redlock.lock("account:7").await.unwrap();
        assert_eq!(status_of(&app(layer(&redlock)), Request::post("/"), "").await, Some(423));
        let release = async {
            sleep(Duration::from_secs(seconds)).await;
            held.release().await;
        };
        let (answer, ()) = tokio::join!(status_of(&waiting, Request::post("/"), ""), release);
        assert_eq!(answer, Some(status), "the key is held for {seconds} s");
    }
}

#[tokio::test(start_paused = true)]
async fn a_page_loads_while_its_user_is_locked_if_only_writes_are_locked() {
    let redlock = Redlock::in_memory();
    let all = RedlockLayer::new(redlock.clone(), signed_in_user);
    let writes = all.clone().methods([Method::POST, Method::PUT, Method::PATCH, Method::DELETE]);
    let request = |method| Request::builder().method(method).extension(User { id: 7 });
    let _held = redlock.lock("user:7").await.unwrap();

    assert_eq!(status_of(&app(all), request("GET"), "").await, Some(423));
    let app = app(writes);
    for method in ["GET", "HEAD"] {
        assert_eq!(status_of(&app, request(method), "").await, Some(200), "{method}");
    }
    for method in ["POST", "PUT", "PATCH", "DELETE"] {
        assert_eq!(status_of(&app, request(method), "").await, Some(423), "{method}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_ttl_is_five_seconds_instead_of_ten() -> Result<(), Box<dyn Error>> {
    let remaining = async |scope: LockScope| {
        let lease = scope.leases().pop().unwrap();
        format!("{:.0}", lease.remaining().as_secs_f64())
    };
    let redlock = Redlock::in_memory();
    let shorter = layer(&redlock).ttl(Duration::from_secs(5))?;
    for (layer, seconds) in [(layer(&redlock), "10"), (shorter, "5")] {
        let app = Router::new().route("/", any(remaining)).route_layer(layer);
        assert_eq!(text(send(app, Request::post("/")).await).await, seconds);
    }

    let limited = Redlock::new(Config::memory().max_ttl(Duration::from_secs(2)).build()?);
    assert!(layer(&limited).ttl(Duration::from_secs(5)).is_err());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_refused_request_gets_the_error_of_the_application() {
    let redlock = Redlock::in_memory();
    let layer = layer(&redlock)
        .on_rejection(|rejection| ApiError::new(rejection.status(), rejection.detail()));

    let _held = redlock.lock("account:7").await.unwrap();
    let response = send(app(layer), Request::post("/")).await;

    assert_eq!(response.status(), StatusCode::LOCKED);
    assert!(response.headers().contains_key("retry-after"));
    assert!(text(response).await.starts_with("our error: "));
}

#[tokio::test(start_paused = true)]
async fn a_request_runs_without_its_lock_only_while_redis_is_down() {
    let cluster = Cluster::new(1);
    let redlock = cluster.redlock();
    let unlocked =
        app(layer(&redlock).on_unavailable(tower_redlock::layer::OnUnavailable::RunUnlocked));
    let held = redlock.lock("account:7").await.unwrap();
    assert_eq!(status_of(&unlocked, Request::post("/"), "").await, Some(423));
    held.release().await;

    cluster.server(0).pause();
    assert_eq!(status_of(&app(layer(&redlock)), Request::post("/"), "").await, Some(503));
    assert_eq!(status_of(&unlocked, Request::post("/"), "").await, Some(200));
}

#[tokio::test(start_paused = true)]
async fn the_signed_in_user_is_locked_and_a_stranger_is_refused() {
    let config = Config::memory().build().unwrap();
    let redlock: Redlock = config.clone().into();
    let lock = RedlockLayer::new(config, signed_in_user);
    let _held = redlock.lock("user:7").await.unwrap();
    let routes = app(lock.clone());
    for (id, status) in [(7, 423), (8, 200)] {
        let request = Request::post("/").extension(User { id });
        assert_eq!(status_of(&routes, request, "").await, Some(status), "user {id}");
    }
    assert_eq!(status_of(&routes, Request::post("/"), "").await, Some(401));

    // The guide recommends `route_layer` for such a key function because of this difference.
    let whole = Router::new().route("/", any(faulty)).layer(lock);
    assert_eq!(status_of(&whole, Request::post("/unknown"), "").await, Some(401));
    assert_eq!(status_of(&routes, Request::post("/unknown"), "").await, Some(404));
}
