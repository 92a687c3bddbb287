//! The event of `IdempotencyLayer::log_requests`.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::Router;
use http::request::{Builder, Parts};
use http::{HeaderName, Request};
use redlock_core::{Key, Redlock};
use redlock_tests::{HANG, Log, own_process};
use tower::ServiceExt;
use tower_redlock::idempotency::{EventId, IdempotencyLayer};
use tracing::Level;

use crate::callers::stored::Earlier;
use crate::policy::{Policy, WithPolicy};
use crate::support::Gate;
use crate::test_store::TestStore;
use crate::{Store, Work, is_replayed, keyed, once, send};

const EVENT: &str = "a request begins";

/// The field for the key `k`. The digits are the output of `printf %s k | sha256sum | cut -c1-16`.
const KEY_HASH: &str = "key_hash=8254c329a92850f6";

type Setting = fn(IdempotencyLayer) -> IdempotencyLayer;

fn logging(store: &Store) -> IdempotencyLayer {
    once(store).caller(|_: &Parts| "alice").log_requests(true)
}

/// Returns the fields of each event.
fn events(log: &Log) -> Vec<String> {
    let fields = |line: &String| line.split_once(EVENT).unwrap().1.trim().to_owned();
    log.lines(EVENT).iter().map(fields).collect()
}

/// Sends a request whose handler panics, so that it stays unfinished.
async fn interrupt(app: &Router, request: Builder) {
    let request = request.header("answer", 666).body(String::new()).unwrap();
    tokio::spawn(app.clone().oneshot(request)).await.unwrap_err();
}

async fn unfinished_id(store: &Store) -> String {
    let unfinished = once(store).recovery().unfinished(9).await.unwrap();
    assert_eq!(unfinished.len(), 1);
    unfinished[0].0.to_string()
}

#[tokio::test]
async fn the_event_has_the_listed_id_the_hash_of_the_key_the_method_the_whole_path_and_the_caller()
{
    own_process!();
    let log = Log::listen(Level::INFO);
    let store = Store::default();
    let app = Router::new().nest("/api", Work::ungated().app(logging(&store)));

    interrupt(&app, Request::patch("/api/other?token=secret").header("idempotency-key", "k")).await;

    let id = unfinished_id(&store).await;
    let event = format!("id={id} {KEY_HASH} method=PATCH path=/api/other caller=alice");
    assert_eq!(events(&log), [event]);
}

#[tokio::test]
async fn a_key_has_the_same_hash_from_each_source() {
    own_process!();
    const HEADER: HeaderName = HeaderName::from_static("x-key");
    let cases: [(Setting, _, _); 6] = [
        (|layer| layer, keyed("\"k\";a=1"), ""),
        (|layer| layer.key_header(HEADER), keyed("other").header(HEADER, "k"), ""),
        (|layer| layer.key_field("key"), keyed("other"), r#"{"key":"\u006b"}"#),
        (|layer| layer.key_from("the key", |_, _| Some("k".into())), keyed("other"), ""),
        (|layer| layer.webhooks(EventId::header(HEADER)), keyed("other").header(HEADER, "k"), ""),
        (|layer| layer.webhooks(EventId::field("id")), keyed("other"), r#"{"id":"k"}"#),
    ];

    for (setting, request, body) in cases {
        let log = Log::listen(Level::INFO);
        let layer = setting(once(&Store::default()).shared_between_callers());

        send(&Work::ungated().app(layer.log_requests(true)), request, body).await;

        assert!(events(&log)[0].contains(KEY_HASH), "{}", log.text());
    }
}

#[tokio::test]
async fn a_key_function_is_called_once_and_its_key_is_not_logged() {
    own_process!();
    static CALLS: AtomicUsize = AtomicUsize::new(0);
    let log = Log::listen(Level::TRACE);
    let layer = logging(&Store::default()).key_from("the key", |_, _| {
        CALLS.fetch_add(1, Ordering::SeqCst);
        Some("s3cret".into())
    });

    send(&Work::ungated().app(layer), Request::post("/"), "").await;

    assert_eq!(CALLS.load(Ordering::SeqCst), 1);
    assert!(events(&log)[0].contains(" key_hash="), "{}", log.text());
    assert!(!log.text().contains("s3cret"), "{}", log.text());
}

#[tokio::test]
async fn a_retry_that_keeps_the_id_of_a_guessed_caller_has_no_hash_of_its_key() {
    own_process!();
    let store = Store::default();
    let request = || keyed("k").header("authorization", "Bearer secret");
    Earlier::new("k").with("authorization", "Bearer secret").interrupt(&store).await;
    let id = unfinished_id(&store).await;
    let layer = logging(&store).previously_without_caller();
    let app = Work::ungated().app(layer.rerun_after(std::time::Duration::ZERO));
    let log = Log::listen(Level::INFO);

    assert_eq!(send(&app, request(), "").await.status(), 201);

    assert_eq!(events(&log), [format!("id={id} method=POST path=/ caller=alice")]);
}

#[tokio::test]
async fn a_request_is_logged_before_the_store_has_its_attempt() {
    own_process!();
    let log = Log::listen(Level::INFO);
    let gate = Gate::default();
    let store = Arc::new(TestStore { begin_gate: Some(gate.clone()), ..TestStore::default() });
    let layer = IdempotencyLayer::new(Redlock::in_memory(), store)
        .shared_between_callers()
        .log_requests(true);
    let app = Work::ungated().app(layer);

    let at_the_store = async {
        gate.entered().await;
        let logged = events(&log);
        gate.open();
        logged
    };

    let (_, logged) = tokio::join!(send(&app, keyed("k"), ""), at_the_store);

    assert_eq!(logged.len(), 1);
}

#[tokio::test]
async fn nothing_is_logged_by_default_or_under_safe_to_repeat() {
    own_process!();
    let log = Log::listen(Level::INFO);
    let by_default = once(&Store::default()).caller(|_: &Parts| "alice");
    let turned_off = logging(&Store::default()).log_requests(false);
    let rerun = logging(&Store::default()).safe_to_repeat();

    for layer in [by_default, turned_off, rerun] {
        assert_eq!(send(&Work::ungated().app(layer), keyed("k"), "").await.status(), 201);
    }

    assert_eq!(events(&log), [""; 0]);
}

#[tokio::test]
async fn a_replay_a_reused_key_and_a_request_without_a_record_are_not_logged() {
    own_process!();
    let app = Work::ungated().app(logging(&Store::default()).optional());
    send(&app, keyed("k"), "").await;
    let log = Log::listen(Level::INFO);

    assert!(is_replayed(&send(&app, keyed("k"), "").await));
    assert_eq!(send(&app, keyed("k"), "other").await.status(), 422);
    assert_eq!(send(&app, Request::post("/"), "").await.status(), 201);
    assert_eq!(send(&app, Request::get("/"), "").await.status(), 201);

    assert_eq!(events(&log), [""; 0]);
}

#[tokio::test]
async fn the_retry_of_an_interrupted_request_is_logged_only_if_it_runs() {
    own_process!();
    for (policy, status, runs) in [(Policy::Refuse, 409, 1), (Policy::RerunAtOnce, 201, 2)] {
        let log = Log::listen(Level::INFO);
        let store = Store::default();
        let layer = logging(&store).with_policy(policy).wait(HANG);
        let app = Work::ungated().app(layer);
        interrupt(&app, keyed("k")).await;
        let id = unfinished_id(&store).await;

        assert_eq!(send(&app, keyed("k"), "").await.status(), status);

        let event = format!("id={id} {KEY_HASH} method=POST path=/ caller=alice");
        assert_eq!(events(&log), vec![event; runs]);
    }
}

#[tokio::test]
async fn a_new_request_is_logged_once_with_the_listed_id_and_no_credentials() {
    own_process!();
    let shared = format!("{KEY_HASH} method=POST path=/");
    let named = format!("{KEY_HASH} method=POST path=/ caller=alice");
    let cases: [(Setting, &str); 2] = [
        (IdempotencyLayer::shared_between_callers, &shared),
        (|layer| layer.caller(|_: &Parts| "alice").previously_without_caller(), &named),
    ];

    for (setting, fields) in cases {
        let log = Log::listen(Level::INFO);
        let store = Store::default();
        let app = Work::ungated().app(setting(once(&store)).log_requests(true));
        let request = keyed("k").header("authorization", "bearer e30.eyJzdWIiOiJhIn0.c2ln");

        interrupt(&app, request.header("cookie", "session=secret")).await;

        let id = unfinished_id(&store).await;
        assert_eq!(events(&log), [format!("id={id} {fields}")]);
    }
}

#[tokio::test]
async fn a_path_or_a_caller_adds_no_line_and_no_field_to_the_log() {
    own_process!();
    let log = Log::listen(Level::INFO);
    let caller = Key::new(b"eve\n\x1b[2J\xff id=1").unwrap();
    let layer = logging(&Store::default()).caller(move |_: &Parts| caller.clone());
    let request = Request::post("/a%0a%20caller=\"bob\"\u{2028}").header("idempotency-key", "k");

    send(&Work::ungated().app(layer), request, "").await;

    let events = events(&log);
    let (_, fields) = events[0].split_once(" path=").unwrap();
    assert_eq!(fields, r"/a%0A%20caller=%22bob%22%E2%80%A8 caller=eve\n\x1b[2J\xff\x20id=1");
}

#[tokio::test]
async fn a_caller_with_a_space_is_logged_as_the_sha_256_of_its_name() {
    own_process!();
    let log = Log::listen(Level::INFO);
    let layer = logging(&Store::default()).caller(|_: &Parts| "Ann Lee");

    send(&Work::ungated().app(layer), keyed("k"), "").await;

    // The digits are the output of the guide's command, `printf %s 'Ann Lee' | sha256sum`.
    let hash = "a36e143c5359c53edf7b7f6ebdc05c2c3b10ec1c47c3f416f08bc7cf84c5cd1c";
    assert!(events(&log)[0].ends_with(&format!(" caller=sha256:{hash}")), "{}", log.text());
}
