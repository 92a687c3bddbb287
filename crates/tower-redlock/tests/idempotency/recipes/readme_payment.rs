//! The README's program "Charge once", with its two commands, a restart of Redis, and handlers that
//! fail.

use std::error::Error;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::{Router, extract::Request, handler::Handler, middleware::map_request, routing::post};
use http::{StatusCode, request::Builder};
use redlock_core::{LockError, Redlock};
use redlock_tests::{HANG, RedisServer, assert_printed, eventually, guarded_config, provision};
use tokio::time::sleep;
use tower::ServiceExt;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::key;
use tower_redlock::records::{MemoryRecords, Persistence, RecordStore, RedisRecords};

use super::{MINUTE, faulty, status_of};

const README: &str = include_str!("../../../../../README.md");

#[allow(clippy::print_stdout, reason = "the README shows its charges so")]
// The recipe begins.
async fn pay(cents: String) -> String {
    println!("charging {cents} cents"); // your call of the payment provider
    format!("charged {cents} cents\n")
}

#[derive(Clone)]
struct UserId(u64);

/// Stands in for your authentication. It knows one token.
async fn authenticate(mut request: Request) -> Result<Request, StatusCode> {
    if request.headers().get("authorization").is_none_or(|token| token != "Bearer demo") {
        return Err(StatusCode::UNAUTHORIZED);
    }
    request.extensions_mut().insert(UserId(7));
    Ok(request)
}
// The recipe ends.

fn router<T: 'static>(
    redlock: &Redlock,
    records: impl RecordStore,
    pay: impl Handler<T, ()>,
) -> Result<Router, LockError> {
    // The recipe begins.
    let once = IdempotencyLayer::new(redlock.clone(), records)
        // Users share no responses.
        .caller(key::extension(|user: &UserId| user.0.to_string()))
        .finish_within(Duration::from_secs(60))?; // cancel a handler that hangs

    // The last layer runs first, so only a signed-in user reaches a stored response.
    let payments = post(pay).route_layer(once).route_layer(map_request(authenticate));
    let app = Router::new().route("/payments", payments);
    // The recipe ends.
    Ok(app)
}

async fn start_service(server: &RedisServer) -> Result<Router, Box<dyn Error>> {
    let redlock = Redlock::new(guarded_config([server.url()]).key_prefix("locks:").build()?);
    // The recipe begins.
    let records = RedisRecords::from_redlock(&redlock, Persistence::Required).await?;
    // The recipe ends.
    Ok(router(&redlock, records, pay)?)
}

/// Starts Redis with the options of the README's command.
async fn start_redis() -> RedisServer {
    let (_, command) = README.split_once("`redis-server --").unwrap();
    let (command, _) = command.split_once('`').unwrap();
    let settings = command.split(" --").map(|setting| setting.split_once(' ').unwrap());
    let options =
        settings.fold(RedisServer::options(), |options, (name, value)| options.config(name, value));
    let server = options.start().await;
    let config = guarded_config([server.url()]).key_prefix("locks:").build().unwrap();
    provision(&Redlock::new(config)).await;
    server
}

/// Returns the request and the body of each of the README's `curl` commands.
fn printed_requests() -> Vec<(Builder, &'static str)> {
    let commands = README.lines().filter_map(|line| line.strip_prefix("$ curl localhost:3000"));
    let request = |command: &'static str| {
        let (path, _) = command.split_once(' ').unwrap();
        let headers = command.split("-H '").skip(1).map(|rest| rest.split_once('\'').unwrap().0);
        let headers = headers.map(|header| header.split_once(": ").unwrap());
        let request =
            headers.fold(Request::post(path), |request, (name, value)| request.header(name, value));
        let (_, body) = command.split_once("-d ").unwrap();
        (request, body.split(' ').next().unwrap())
    };
    commands.map(request).collect()
}

/// Returns whether the response is a replay, and its body.
async fn curl(app: &Router, command: usize) -> (bool, String) {
    let (request, body) = printed_requests().remove(command);
    let response = app.clone().oneshot(request.body(Body::from(body)).unwrap()).await.unwrap();
    let is_replayed = response.headers().contains_key("idempotent-replayed");
    let body = to_bytes(response.into_body(), usize::MAX).await.unwrap();
    (is_replayed, String::from_utf8(body.into()).unwrap())
}

#[test]
fn the_readme_has_the_payment_that_is_tested() {
    assert_printed(README, include_str!("readme_payment.rs"));
}

#[tokio::test]
async fn the_second_command_gets_a_replay_even_after_a_crash_of_redis() {
    let server = start_redis().await;
    let app = start_service(&server).await.unwrap();
    let receipt = "charged 500 cents\n";

    assert_eq!(curl(&app, 0).await, (false, receipt.into()));
    assert_eq!(curl(&app, 1).await, (true, receipt.into()));

    server.restart().await;
    let replay = (true, receipt.to_owned());
    eventually(HANG, "the replay after the restart", async || curl(&app, 1).await == replay).await;
}

#[tokio::test]
async fn the_program_does_not_start_on_a_redis_without_an_append_only_file() {
    let server = RedisServer::options().start().await;

    let error = start_service(&server).await.unwrap_err();

    assert!(error.to_string().contains("append-only"), "{error}");
}

#[tokio::test]
async fn a_request_without_the_token_gets_no_stored_response() {
    let app = router(&Redlock::in_memory(), MemoryRecords::new(), pay).unwrap();
    curl(&app, 0).await;

    let anonymous = Request::post("/payments").header("idempotency-key", "order-1");

    assert_eq!(status_of(&app, anonymous, "500").await, Some(401));
}

#[tokio::test(start_paused = true)]
async fn a_payment_that_fails_panics_or_hangs_is_not_repeated() {
    for (fault, retry) in [("slow", 200), ("error", 409), ("panic", 409), ("hang", 409)] {
        let app = router(&Redlock::in_memory(), MemoryRecords::new(), faulty).unwrap();
        let (first, body) = printed_requests().remove(0);
        let (second, _) = printed_requests().remove(1);

        status_of(&app, first.header("fault", fault), body).await;
        sleep(MINUTE).await;

        assert_eq!(status_of(&app, second, body).await, Some(retry), "{fault}");
    }
}
