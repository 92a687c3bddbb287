//! The rows of the tables in the docs of `tower_redlock::idempotency`.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get};
use futures_util::future::join_all;
use http::{Method, Request, StatusCode, header};
use redlock_core::{Config, Key, Redlock, Safety};
use redlock_tests::{Fleet, HANG, eventually};
use tower::ServiceExt;
use tower_http::catch_panic::CatchPanicLayer;
use tower_http::timeout::TimeoutLayer;
use tower_redlock::idempotency::{
    EXPIRES_IN, IdempotencyLayer, PendingRecord, RecordId, RecordStore, Unfinished, WriteResult,
};
use tower_redlock::{Disconnect, KeyRejection, LockScope, ReadBodyLayer};

use crate::support::{Gate, problem, redlock_on, text};
use crate::test_store::TestStore;
use crate::{Store, Work, is_replayed, keyed, once, send};

/// A little more than the time for which a late write keeps its request locked.
const LONGEST_WRITE: Duration = Duration::from_secs(31);

#[tokio::test]
async fn a_key_is_the_same_with_quotes_and_parameters_and_without() {
    let work = Work::ungated();
    let app = work.app(once(&Store::default()));

    let first = send(&app, keyed("\"k-1\""), "").await;
    let again = send(&app, keyed("k-1"), "").await;

    assert!(!is_replayed(&first));
    assert!(is_replayed(&again));
    assert!(is_replayed(&send(&app, keyed("\"k-1\"; a=1;b=\"2\""), "").await));
    assert_eq!(text(first).await, "1");
    assert_eq!(text(again).await, "1");
    assert_eq!(work.times(), 1);
}

#[tokio::test]
async fn a_request_without_a_key_is_400_or_handled_each_time() {
    let work = Work::ungated();
    let store = Store::default();

    let refused = send(&work.app(once(&store)), Request::post("/"), "").await;
    assert_eq!(refused.status(), StatusCode::BAD_REQUEST);
    assert_eq!(
        problem(refused).await["type"],
        "https://docs.rs/tower-redlock/#bad-idempotency-key"
    );
    assert_eq!(work.times(), 0);

    let app = work.app(once(&store).optional());
    for number in 1..=2 {
        let answer = send(&app, Request::post("/"), "").await;
        assert!(!answer.headers().contains_key(EXPIRES_IN));
        assert_eq!(answer.status(), StatusCode::CREATED);
        assert_eq!(work.times(), number);
    }
}

#[tokio::test]
async fn an_invalid_key_is_400() {
    let work = Work::ungated();
    let app = work.app(once(&Store::default()));

    for key in ["", "\"", "a b", &"k".repeat(256)] {
        assert_eq!(send(&app, keyed(key), "").await.status(), StatusCode::BAD_REQUEST, "{key}");
    }

    let twice = keyed("a").header("idempotency-key", "b");
    assert_eq!(send(&app, twice, "").await.status(), StatusCode::BAD_REQUEST);

    let app = work.app(once(&Store::default()).min_key_len(4));
    let short = problem(send(&app, keyed("\"abc\""), "").await).await;
    assert_eq!(short["detail"], "`Idempotency-Key` has 3 characters; send 4 or more");
    assert_eq!(work.times(), 0);
    assert_eq!(send(&app, keyed("abcd"), "").await.status(), StatusCode::CREATED);
}

#[tokio::test]
async fn a_duplicate_of_a_running_request_is_423_or_409_or_waits_for_its_response() {
    let work = Work::default();
    let store = Store::default();
    let redlock = Redlock::in_memory();
    let layer = || IdempotencyLayer::new(redlock.clone(), Arc::clone(&store));
    let app = work.app(layer());
    let first = tokio::spawn(async move { send(&app, keyed("k"), "").await });
    work.gate.entered().await;
    let locked = send(&work.app(layer()), keyed("k"), "").await;
    assert_eq!(locked.status(), StatusCode::LOCKED);
    assert!(locked.headers().contains_key(header::RETRY_AFTER));
    assert_eq!(problem(locked).await["status"], 423);

    let conflict = send(&work.app(layer().in_progress(StatusCode::CONFLICT)), keyed("k"), "").await;
    assert_eq!(conflict.status(), StatusCode::CONFLICT);
    assert!(conflict.headers().contains_key(header::RETRY_AFTER));
    assert_eq!(problem(conflict).await["status"], 409);

    let waits = layer().lock(|lock| Ok(lock.wait(Duration::from_secs(60)))).unwrap();
    let app = work.app(waits);
    let waiting = tokio::spawn(async move { send(&app, keyed("k"), "").await });
    tokio::task::yield_now().await;
    work.gate.open();
    assert_eq!(text(first.await.unwrap()).await, "1");
    let waited = waiting.await.unwrap();
    assert!(is_replayed(&waited));
    assert_eq!(text(waited).await, "1");
    assert_eq!(work.times(), 1);
}

#[tokio::test]
async fn a_key_with_another_payload_is_422() {
    let work = Work::ungated();
    let app = work.app(once(&Store::default()).fingerprint_headers([header::CONTENT_LANGUAGE]));
    let language = |of: &str| keyed("k").header(header::CONTENT_LANGUAGE, of);

    assert_eq!(send(&app, language("de"), "body").await.status(), StatusCode::CREATED);

    let query = Request::post("/?a=1").header("idempotency-key", "k");
    for (request, body) in [
        (language("de"), "other"),
        (language("en"), "body"),
        (query.header(header::CONTENT_LANGUAGE, "de"), "body"),
    ] {
        let refused = send(&app, request, body).await;
        assert_eq!(refused.status(), StatusCode::UNPROCESSABLE_ENTITY);
        let problem = problem(refused).await;
        assert_eq!(problem["type"], "https://docs.rs/tower-redlock/#idempotency-key-reused");
    }

    let again = send(&app, language("de").header("user-agent", "another"), "body").await;
    assert!(is_replayed(&again));
    assert_eq!(work.times(), 1);
}

#[tokio::test]
async fn successes_and_errors_are_replayed() {
    let work = Work::ungated();
    let app = work.app(once(&Store::default()).shared_between_callers());

    for status in [
        "200", "201", "303", "400", "401", "402", "403", "404", "408", "409", "413", "422", "423",
        "425", "429", "500", "502", "503", "504",
    ] {
        let request = || keyed(status).header("answer", status);

        let first = send(&app, request(), "").await;
        let again = send(&app, request(), "").await;

        assert_eq!((first.status().as_str(), again.status().as_str()), (status, status));
        assert_eq!(first.headers()["number"], again.headers()["number"]);
        assert!(!is_replayed(&first) && is_replayed(&again), "{status}");
        assert!(first.headers().contains_key(header::SET_COOKIE));
        assert!(!again.headers().contains_key(header::SET_COOKIE), "credentials are not replayed");
        assert_eq!(text(first).await, text(again).await);
    }

    let done = work.times();
    let successes =
        work.app(once(&Store::default()).record_if(|answer| answer.status.is_success()));

    for _ in 0..2 {
        let answer = send(&successes, keyed("k").header("answer", "500"), "").await;
        assert!(!is_replayed(&answer));
        assert!(!answer.headers().contains_key(EXPIRES_IN));
    }

    assert_eq!(work.times(), done + 2);
}

fn expires_in(response: &Response) -> u64 {
    response.headers()[EXPIRES_IN].to_str().unwrap().parse().unwrap()
}

#[tokio::test]
async fn stored_responses_have_their_expiry_in_a_header() {
    let work = Work::ungated();
    let app = work.app(once(&Store::default()));
    let day = 24 * 60 * 60;

    for replayed in [false, true] {
        let answer = send(&app, keyed("k"), "").await;
        assert_eq!(is_replayed(&answer), replayed);
        assert!((day - 60..=day).contains(&expires_in(&answer)), "{}", expires_in(&answer));
    }

    let hour = work.app(once(&Store::default()).keep_for(Duration::from_secs(3600)));
    assert!((3500..=3600).contains(&expires_in(&send(&hour, keyed("k"), "").await)));
}

#[tokio::test]
async fn a_request_with_an_expired_key_is_handled_again() {
    let work = Work::ungated();
    let app = work.app(once(&Store::default()).keep_for(Duration::ZERO));
    for number in 1..=3 {
        let answer = send(&app, keyed("k"), "").await;
        assert!(!is_replayed(&answer));
        assert_eq!(text(answer).await, number.to_string());
    }
}

#[tokio::test]
async fn keys_are_separate_for_each_tenant_method_and_path() {
    let work = Work::ungated();
    let tenant = |parts: &http::request::Parts| {
        let tenant = parts.headers.get("tenant").and_then(|tenant| tenant.to_str().ok());
        tenant
            .map(str::to_owned)
            .ok_or_else(|| KeyRejection::new(StatusCode::UNAUTHORIZED, "sign in first"))
    };
    let app = work.app(once(&Store::default()).caller(tenant));
    let of = |method: Method, path: &str, tenant: &str| {
        Request::builder()
            .method(method)
            .uri(path)
            .header("idempotency-key", "k")
            .header("tenant", tenant)
    };

    for request in [
        of(Method::POST, "/", "a"),
        of(Method::POST, "/", "b"),
        of(Method::PATCH, "/", "a"),
        of(Method::POST, "/other", "a"),
    ] {
        assert!(!is_replayed(&send(&app, request, "").await));
    }
    assert!(is_replayed(&send(&app, of(Method::POST, "/", "b"), "").await));
    assert_eq!(work.times(), 4);
    assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::UNAUTHORIZED);
}

#[tokio::test]
async fn idempotent_methods_need_no_key() {
    let work = Work::ungated();
    let app = work.app(once(&Store::default()));

    for method in [Method::GET, Method::PUT, Method::DELETE] {
        let request = Request::builder().method(method).uri("/");
        assert_eq!(send(&app, request, "").await.status(), StatusCode::CREATED);
    }
    let puts = work.app(once(&Store::default()).methods([Method::PUT]));

    assert_eq!(send(&puts, Request::put("/"), "").await.status(), StatusCode::BAD_REQUEST);
    assert_eq!(send(&puts, Request::post("/"), "").await.status(), StatusCode::CREATED);
    assert_eq!(work.times(), 4);
}

#[tokio::test]
async fn only_its_own_handler_keeps_a_head_from_repeating_the_work_of_a_get() {
    for (methods, has_own_handler, expected_runs) in [
        (vec![Method::GET], false, 3),
        (vec![Method::GET, Method::HEAD], false, 2),
        (vec![Method::GET], true, 1),
    ] {
        let runs = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&runs);
        let mut route = get(async move || counter.fetch_add(1, Ordering::SeqCst).to_string());
        if has_own_handler {
            route = route.head(async || ());
        }
        let app = Router::new().route("/", route).layer(once(&Store::default()).methods(methods));

        for method in [Method::HEAD, Method::HEAD, Method::GET, Method::GET] {
            assert_eq!(send(&app, keyed("k").method(method), "").await.status(), StatusCode::OK);
        }

        assert_eq!(runs.load(Ordering::SeqCst), expected_runs);
    }
}

#[tokio::test]
async fn a_request_body_that_is_too_large_or_broken_locks_nothing() {
    let work = Work::ungated();
    let redlock = Redlock::in_memory();
    redlock.close(Duration::ZERO).await;
    let layer = IdempotencyLayer::new(redlock, Store::default()).max_request_body(4);
    let app = work.app(layer);

    let large = send(&app, keyed("k"), "12345").await;
    assert_eq!(large.status(), StatusCode::PAYLOAD_TOO_LARGE);
    assert_eq!(problem(large).await["type"], "https://docs.rs/tower-redlock/#bad-body");

    let pieces = [Ok(Bytes::from_static(b"1")), Err(std::io::Error::other("cut"))];
    let broken = Body::from_stream(futures_util::stream::iter(pieces));
    assert_eq!(send(&app, keyed("k"), broken).await.status(), StatusCode::BAD_REQUEST);
    // A valid body needs the lock, and the lock service is closed.
    assert_eq!(send(&app, keyed("k"), "1234").await.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(work.times(), 0);
}

/// An endless body that yields one byte every four seconds.
fn trickle() -> Body {
    let bytes = futures_util::stream::unfold((), |()| async {
        tokio::time::sleep(Duration::from_secs(4)).await;
        Some((Ok::<_, std::io::Error>(Bytes::from_static(b"1")), ()))
    });
    Body::from_stream(bytes)
}

#[tokio::test(start_paused = true)]
async fn a_slow_request_body_is_408_after_ten_seconds_and_locks_nothing() {
    let work = Work::ungated();
    let redlock = Redlock::in_memory();
    redlock.close(Duration::ZERO).await;
    let app = work.app(IdempotencyLayer::new(redlock, Store::default()));

    let start = tokio::time::Instant::now();
    let late = send(&app, keyed("k"), trickle()).await;
    assert_eq!(late.status(), StatusCode::REQUEST_TIMEOUT);
    assert_eq!(start.elapsed().as_secs(), 10);

    let problem = problem(late).await;
    assert_eq!(problem["type"], "https://docs.rs/tower-redlock/#bad-body");
    assert_eq!(problem["detail"], "the body of the request did not arrive within 10s");
    assert_eq!(work.times(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_slow_request_body_is_accepted_without_a_time_limit() {
    let slow =
        || Body::from_stream(futures_util::StreamExt::take(trickle().into_data_stream(), 20));
    for (wait, status) in [(Duration::MAX, 201), (Duration::from_secs(79), 408)] {
        let app = Work::ungated().app(once(&Store::default()).max_request_wait(wait));
        let request = keyed("k").body(slow()).unwrap();
        assert_eq!(app.oneshot(request).await.unwrap().status().as_u16(), status);
    }
}

#[tokio::test(start_paused = true)]
async fn the_time_limit_does_not_apply_to_a_body_that_read_body_layer_has_read() {
    let app = Work::ungated().app(once(&Store::default()).max_request_wait(Duration::ZERO));
    let app = app.layer(ReadBodyLayer::new(100, Duration::from_secs(100)));
    let slow = Body::from_stream(futures_util::StreamExt::take(trickle().into_data_stream(), 5));
    assert_eq!(send(&app, keyed("k"), slow).await.status(), StatusCode::CREATED);
}

#[tokio::test]
async fn a_response_that_is_too_large_to_store_is_sent_and_its_duplicates_are_410() {
    let done = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&done);
    let handler = move |request: Request<Body>| async move {
        count.fetch_add(1, Ordering::SeqCst);
        let body = if request.headers().contains_key("stream") {
            Body::from_stream(futures_util::stream::iter([Ok::<_, std::io::Error>("12345")]))
        } else {
            Body::from("12345")
        };
        (StatusCode::CREATED, body)
    };
    let app =
        Router::new().route("/", any(handler)).layer(once(&Store::default()).max_response_body(4));

    for (number, request) in
        [keyed("large"), keyed("unknown").header("stream", "1")].into_iter().enumerate()
    {
        let key = request.headers_ref().unwrap()["idempotency-key"].clone();
        let first = send(&app, request, "").await;
        assert_eq!(first.status(), StatusCode::CREATED);
        assert!(text(first).await.starts_with("12"));

        let again = send(&app, keyed(key.to_str().unwrap()), "").await;
        assert_eq!(again.status(), StatusCode::GONE);

        let problem = problem(again).await;
        assert_eq!(problem["type"], "https://docs.rs/tower-redlock/#response-not-stored");
        assert!(problem["detail"].as_str().unwrap().contains("201"));
        assert_eq!(done.load(Ordering::SeqCst), number + 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_store_failure_is_503_before_the_handler_and_ignored_after_it() {
    let work = Work::ungated();
    let store = Arc::new(TestStore::default());
    let layer = IdempotencyLayer::new(Redlock::in_memory(), Arc::clone(&store));
    let app = work.app(layer.clone());
    let detached = layer.detached();

    store.find_fails.store(true, Ordering::SeqCst);
    let refused = send(&app, keyed("k"), "").await;
    assert_eq!(refused.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert!(refused.headers().contains_key(header::RETRY_AFTER));

    let problem = problem(refused).await;
    assert_eq!(problem["type"], "https://docs.rs/tower-redlock/#records-unavailable");
    assert!(!problem.to_string().contains("10.0.0.7"));
    assert_eq!(work.times(), 0);

    store.find_fails.store(false, Ordering::SeqCst);
    store.begin_fails.store(true, Ordering::SeqCst);
    let refused = send(&app, keyed("k"), "").await;
    assert_eq!(refused.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(work.times(), 0);
    store.begin_fails.store(false, Ordering::SeqCst);

    store.save_fails.store(true, Ordering::SeqCst);
    let unrecorded = send(&app, keyed("k"), "").await;
    assert!(!unrecorded.headers().contains_key(EXPIRES_IN));
    assert_eq!(text(unrecorded).await, "1");
    detached.finished().await;
    store.save_fails.store(false, Ordering::SeqCst);
    assert!(is_outcome_unknown(send(&app, keyed("k"), "").await).await);
    assert_eq!(work.times(), 1);
}

/// As a database does that fails over.
#[tokio::test(start_paused = true)]
async fn the_end_of_a_request_is_stored_although_the_answers_of_the_store_are_lost() {
    let work = Work::ungated();
    let store = Arc::new(TestStore::default());
    let inside = work.clone();
    let handler = move |record: PendingRecord, request: Request<Body>| async move {
        let is_refused = request.headers().contains_key("refused");
        let answer = inside.handle(request).await;
        if is_refused { record.discard(answer) } else { answer }
    };
    let layer = IdempotencyLayer::new(Redlock::in_memory(), Arc::clone(&store));
    let app = Router::new().route("/", any(handler)).layer(layer);

    for (request, number, replayed) in [
        (keyed("k").header("refused", "1"), "1", false),
        (keyed("k"), "2", false),
        (keyed("k"), "2", true),
    ] {
        store.lost_answers.store(3, Ordering::SeqCst);
        let answer = send(&app, request, "").await;
        assert_eq!(is_replayed(&answer), replayed);
        assert_eq!(answer.headers().contains_key(EXPIRES_IN), number == "2");
        assert_eq!(text(answer).await, number);
    }
}

/// The outage may be the reason for the error, after a part of the work.
#[tokio::test(start_paused = true)]
async fn an_error_of_the_handler_during_an_outage_of_the_store_is_not_final() {
    for (status, grpc) in [(500, "0"), (200, "14")] {
        let store = Arc::new(TestStore::default());
        store.save_fails.store(true, Ordering::SeqCst);
        let layer = IdempotencyLayer::new(Redlock::in_memory(), Arc::clone(&store));
        let status = StatusCode::from_u16(status).unwrap();
        let fails = any(async move || (status, [("grpc-status", grpc)]));
        let app = Router::new().route("/", fails).layer(layer.clone());

        assert_eq!(send(&app, keyed("k"), "").await.status(), status);

        store.save_fails.store(false, Ordering::SeqCst);
        layer.detached().finished().await;
        assert_eq!(layer.recovery().unfinished(9).await.unwrap().len(), 1, "{grpc}");
    }
}

/// As a database does whose machine has died.
#[tokio::test(start_paused = true)]
async fn a_store_that_hangs_is_a_503_and_keeps_the_request_locked_for_30_seconds() {
    let work = Work::ungated();
    let store = Arc::new(TestStore::default());
    let app = work.app(IdempotencyLayer::new(Redlock::in_memory(), Arc::clone(&store)));

    store.begin_hangs.store(true, Ordering::SeqCst);
    let refused = send(&app, keyed("k"), "").await;
    assert_eq!(refused.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(work.times(), 0);

    store.begin_hangs.store(false, Ordering::SeqCst);
    assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::LOCKED);

    tokio::time::sleep(LONGEST_WRITE).await;
    assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::CREATED);
}

/// As a database does whose replica confirms late.
#[tokio::test(start_paused = true)]
async fn a_request_that_was_stored_too_late_does_not_count_as_interrupted() {
    for safety in [Safety::Guarded, Safety::Plain] {
        let work = Work::ungated();
        let gate = Gate::default();
        let begin_gate = Some(gate.clone());
        let abort_delay = Duration::from_secs(20);
        let store = TestStore { begin_gate, abort_delay, ..TestStore::default() };
        let redlock = Redlock::new(Config::memory().safety(safety).build().unwrap());
        let layer = IdempotencyLayer::new(redlock, store);
        let app = work.app(layer.clone());
        let recovery = layer.recovery();

        assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::SERVICE_UNAVAILABLE);

        gate.open();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::LOCKED);

        layer.detached().finished().await;
        let unfinished = recovery.unfinished(9).await.unwrap();
        assert_eq!(gate.finished(), 1, "{safety:?}");
        assert_eq!(unfinished.len(), 0, "{safety:?}");
        assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::CREATED);
    }
}

/// As one whose lock is lost in that moment.
#[tokio::test]
async fn a_request_that_ends_before_it_has_the_answer_is_not_interrupted() {
    let work = Work::ungated();
    let gate = Gate::default();
    let store = TestStore { begin_gate: Some(gate.clone()), ..TestStore::default() };
    let layer = IdempotencyLayer::new(Redlock::in_memory(), store);
    let layer = layer.lock(|lock| Ok(lock.on_disconnect(Disconnect::Cancel))).unwrap();
    let app = work.app(layer.clone());
    let recovery = layer.recovery();
    let mut request = Box::pin(send(&app, keyed("k"), ""));
    tokio::select! {
        _ = &mut request => panic!("a response before the attempt was stored"),
        () = gate.entered() => gate.open(),
    }
    let is_stored = async || recovery.unfinished(9).await.unwrap().len() == 1;

    eventually(HANG, "the attempt is stored", is_stored).await;
    drop(request);
    layer.detached().finished().await;

    assert_eq!(recovery.unfinished(9).await.unwrap().len(), 0);
    assert_eq!(work.times(), 0);
    assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::CREATED);
}

#[tokio::test(start_paused = true)]
async fn a_store_that_never_answers_does_not_keep_tasks_running() {
    let store = TestStore { save_gate: Some(Gate::default()), ..TestStore::default() };
    let layer = IdempotencyLayer::new(Redlock::in_memory(), store);
    let app = Work::ungated().app(layer.clone());
    let detached = layer.detached();

    assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::CREATED);
    let finished = tokio::time::timeout(Duration::from_secs(600), detached.finished());
    finished.await.expect("the task ends");
}

#[tokio::test(start_paused = true)]
async fn a_response_is_sent_after_five_seconds_if_the_store_hangs() {
    let gate = Gate::default();
    let store = TestStore { save_gate: Some(gate.clone()), ..TestStore::default() };
    let layer = IdempotencyLayer::new(Redlock::in_memory(), store);
    let app = Work::ungated().app(layer.clone());
    let detached = layer.detached();

    let start = tokio::time::Instant::now();
    let first = send(&app, keyed("k"), "").await;
    assert_eq!(start.elapsed().as_secs(), 5);
    assert!(!first.headers().contains_key(EXPIRES_IN));
    assert_eq!(text(first).await, "1");
    assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::LOCKED);

    tokio::time::sleep(3 * LONGEST_WRITE).await;
    assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::LOCKED);

    gate.open();
    detached.finished().await;
    assert!(is_replayed(&send(&app, keyed("k"), "").await));
}

/// The second handler finds the work of the first one done, and may refuse it.
#[tokio::test]
async fn a_response_that_is_stored_while_a_retry_is_handled_answers_the_retry() {
    let store = Arc::new(TestStore::default());
    let layer = IdempotencyLayer::new(Redlock::in_memory(), Arc::clone(&store));
    let layer = layer.on_unfinished(Unfinished::Rerun);
    let inside = Arc::clone(&store);
    // The transaction of the first request is committed while its retry runs.
    let withdraw = async move || {
        if inside.finds_nothing.swap(false, Ordering::SeqCst) {
            StatusCode::PAYMENT_REQUIRED
        } else {
            StatusCode::CREATED
        }
    };
    let app = Router::new().route("/", any(withdraw)).layer(layer);

    assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::CREATED);

    store.finds_nothing.store(true, Ordering::SeqCst);
    let retry = send(&app, keyed("k"), "").await;
    assert!(!store.finds_nothing.load(Ordering::SeqCst), "its handler has run");
    assert_eq!(retry.status(), StatusCode::CREATED);
    assert!(is_replayed(&retry));
}

async fn is_outcome_unknown(response: Response) -> bool {
    response.status() == StatusCode::CONFLICT
        && problem(response).await["type"] == "https://docs.rs/tower-redlock/#outcome-unknown"
}

#[tokio::test]
async fn without_a_lock_service_new_requests_are_503_and_stored_responses_are_replayed() {
    let work = Work::ungated();
    let redlock = Redlock::in_memory();
    let app = work.app(IdempotencyLayer::new(redlock.clone(), Store::default()));

    assert_eq!(send(&app, keyed("done"), "").await.status(), StatusCode::CREATED);

    redlock.close(Duration::ZERO).await;
    let refused = send(&app, keyed("new"), "").await;
    assert_eq!(refused.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(problem(refused).await["type"], "https://docs.rs/tower-redlock/#closing");
    assert!(is_replayed(&send(&app, keyed("done"), "").await));
    assert_eq!(work.times(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_loses_its_lock_is_500_and_its_outcome_is_unknown() {
    let work = Work::default();
    let redlock = Redlock::in_memory();
    let store = Store::default();
    let thief = redlock.clone();
    let inside = work.clone();
    let handler = move |scope: LockScope| async move {
        let lease = scope.lease().unwrap();
        thief.unlock(lease.key(), lease.token()).await.unwrap();
        inside.gate.pass().await;
        inside.done.fetch_add(1, Ordering::SeqCst);
    };
    let layer = IdempotencyLayer::new(redlock, Arc::clone(&store))
        .lock(|lock| lock.ttl(Duration::from_secs(3)))
        .unwrap();
    let app = Router::new().route("/", any(handler)).layer(layer);

    let lost = send(&app, keyed("k"), "").await;
    assert_eq!(lost.status(), StatusCode::INTERNAL_SERVER_ERROR);
    assert_eq!(problem(lost).await["type"], "https://docs.rs/tower-redlock/#lock-lost");

    work.gate.dropped().await;
    assert_eq!(work.times(), 0);
    assert!(is_outcome_unknown(send(&app, keyed("k"), "").await).await);
}

#[tokio::test(start_paused = true)]
async fn a_response_that_is_being_stored_needs_neither_lock_nor_client() {
    for client_leaves in [false, true] {
        let gate = Gate::default();
        let store = TestStore { save_gate: Some(gate.clone()), ..TestStore::default() };
        let redlock = Redlock::in_memory();
        let layer = interruptible(IdempotencyLayer::new(redlock.clone(), store));
        let app = Work::ungated().app(layer.clone());
        let detached = layer.detached();
        let first = app.clone();

        let request = tokio::spawn(async move { send(&first, keyed("k"), "").await });
        gate.entered().await;
        if client_leaves {
            request.abort();
            assert!(request.await.unwrap_err().is_cancelled());
        } else {
            redlock.close(Duration::ZERO).await;
            let lost = problem(request.await.unwrap()).await;
            assert_eq!(lost["type"], "https://docs.rs/tower-redlock/#lock-lost");
        }
        gate.open();
        detached.finished().await;
        let retry = send(&app, keyed("k"), "").await;

        assert!(is_replayed(&retry), "{client_leaves}");
        assert_eq!(text(retry).await, "1");
    }
}

#[tokio::test]
async fn a_client_that_disconnects_gets_the_response_when_it_retries() {
    let work = Work::default();
    let layer = once(&Store::default());
    let detached = layer.detached();
    let app = work.app(layer);
    let gone = app.clone();

    let request = tokio::spawn(async move { send(&gone, keyed("k"), "").await });
    work.gate.entered().await;
    request.abort();
    assert!(request.await.unwrap_err().is_cancelled());
    assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::LOCKED);

    work.gate.open();
    tokio::time::timeout(HANG, detached.finished()).await.expect("the handler ends");
    let answer = send(&app, keyed("k"), "").await;
    assert!(is_replayed(&answer));
    assert_eq!(text(answer).await, "1");
    assert_eq!(work.times(), 1);
}

#[tokio::test]
async fn after_a_panic_the_outcome_is_unknown_unless_the_work_may_be_repeated() {
    for (policy, retried, times, unfinished) in
        [(Unfinished::Refuse, 409, 1, 1), (Unfinished::Rerun, 201, 2, 0)]
    {
        let work = Work::ungated();
        // After a panic, the lock is released in the background.
        let layer = once(&Store::default()).lock(|lock| Ok(lock.wait(HANG))).unwrap();
        let layer = layer.on_unfinished(policy);
        let recovery = layer.recovery();
        let app = work.app(layer).layer(CatchPanicLayer::new());

        let panicked = send(&app, keyed("k").header("answer", "666"), "").await;
        assert_eq!(panicked.status(), StatusCode::INTERNAL_SERVER_ERROR);
        assert_eq!(recovery.unfinished(9).await.unwrap().len(), unfinished, "{policy:?}");

        let retry = send(&app, keyed("k"), "").await;
        assert_eq!(retry.status(), retried, "{policy:?}");
        assert_eq!(work.times(), times, "{policy:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_exceeds_a_timeout_above_the_layer_gets_its_response_on_the_retry() {
    let work = Work::default();
    let layer = once(&Store::default());
    let detached = layer.detached();
    let status = StatusCode::GATEWAY_TIMEOUT;
    let timeout = TimeoutLayer::with_status_code(status, Duration::from_secs(1));
    let app = work.app(layer).layer(timeout);

    assert_eq!(send(&app, keyed("k"), "").await.status(), status);

    work.gate.open();
    tokio::time::timeout(HANG, detached.finished()).await.expect("the handler ends");
    let answer = send(&app, keyed("k"), "").await;
    assert!(is_replayed(&answer));
    assert_eq!(text(answer).await, "1");
    assert_eq!(work.times(), 1);
}

/// Sends a request and disconnects while its handler waits at the gate.
async fn interrupt(work: &Work, app: &Router) {
    let gone = app.clone();
    let request = tokio::spawn(async move { send(&gone, keyed("k"), "").await });
    work.gate.entered().await;
    request.abort();
    work.gate.dropped().await;
}

/// A layer that drops the handler when the client disconnects. A retry waits until the lock is
/// released.
fn interruptible<T: RecordStore>(layer: IdempotencyLayer<T>) -> IdempotencyLayer<T> {
    layer.lock(|lock| Ok(lock.on_disconnect(Disconnect::Cancel).wait(HANG))).unwrap()
}

#[tokio::test]
async fn a_retry_of_an_interrupted_request_is_409_unless_it_may_be_handled() {
    for (policy, status, times) in [
        (Unfinished::default(), 409, 0),
        (Unfinished::Refuse, 409, 0),
        (Unfinished::PassToHandler, 201, 1),
        (Unfinished::Rerun, 201, 1),
    ] {
        for safety in [Safety::Guarded, Safety::Plain] {
            let redlock = Redlock::new(Config::memory().safety(safety).build().unwrap());
            let layer = IdempotencyLayer::new(redlock, Store::default()).on_unfinished(policy);
            let work = Work::default();
            let app = work.app(interruptible(layer));

            interrupt(&work, &app).await;
            work.gate.open();
            for _ in 0..2 {
                let retry = send(&app, keyed("k"), "").await;
                assert_eq!(retry.status().as_u16(), status, "{policy:?}, {safety:?}");
            }
            let other = send(&app, keyed("k"), "another payload").await;

            assert_eq!(other.status(), StatusCode::UNPROCESSABLE_ENTITY);
            assert_eq!(work.times(), times, "{policy:?}, {safety:?}");
        }
    }
}

#[tokio::test]
async fn an_interrupted_attempt_stays_recorded_after_retries_without_any_work() {
    let gate = Gate::default();
    let seen = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let inside = gate.clone();
    let see = Arc::clone(&seen);
    let handler = move |record: PendingRecord| async move {
        see.lock().push(record.unfinished_since());
        if record.unfinished_since().is_none() {
            inside.pass().await;
        }
        record.discard(StatusCode::SERVICE_UNAVAILABLE.into_response())
    };
    let layer = interruptible(once(&Store::default())).on_unfinished(Unfinished::PassToHandler);
    let app = Router::new().route("/", any(handler)).layer(layer);
    let work = Work { gate, ..Work::default() };

    interrupt(&work, &app).await;
    for _ in 0..2 {
        let retry = send(&app, keyed("k"), "").await;
        assert_eq!(retry.status(), StatusCode::SERVICE_UNAVAILABLE);
    }
    let seen = seen.lock().clone();

    assert_eq!(seen.len(), 3);
    assert_eq!(seen[0], None);
    assert!(seen[1].is_some() && seen[1] == seen[2], "{seen:?}");
}

#[tokio::test]
async fn a_recovered_request_gets_its_response_or_is_handled_again() {
    let work = Work::default();
    let layer = interruptible(once(&Store::default()));
    let app = work.app(layer.clone());
    let recovery = layer.recovery();

    for is_done in [false, true] {
        interrupt(&work, &app).await;
        let unfinished = recovery.unfinished(10).await.unwrap();
        let [(id, _)] = unfinished[..] else { panic!("{unfinished:?}") };
        let attempt = eventually(HANG, "the lock is released", async || {
            recovery.lock(&id.to_string().parse().unwrap()).await.unwrap()
        })
        .await;
        let written = if is_done {
            attempt.complete(http::Response::new("recovered")).await
        } else {
            attempt.abort().await
        };

        assert_eq!(written.unwrap(), WriteResult::Stored);
        assert!(recovery.unfinished(10).await.unwrap().is_empty());
        assert!(recovery.lock(&id).await.unwrap().is_none(), "nothing is left to recover");
    }

    let retry = send(&app, keyed("k"), "").await;
    assert!(is_replayed(&retry));
    assert_eq!(text(retry).await, "recovered");
    assert_eq!(work.times(), 0);
}

#[tokio::test]
async fn a_retry_of_a_request_that_its_handler_left_unfinished_is_409_or_passed_to_the_handler() {
    for (policy, first, retry) in
        [(Unfinished::Refuse, "new", "409"), (Unfinished::PassToHandler, "new", "repeated")]
    {
        let handler = async |record: PendingRecord| {
            let earlier = record.unfinished_since();
            let attempt = if earlier.is_some() { "repeated" } else { "new" };
            record.leave_unfinished((StatusCode::GATEWAY_TIMEOUT, attempt).into_response())
        };
        let layer = once(&Store::default()).on_unfinished(policy);
        let recovery = layer.recovery();
        let app = Router::new().route("/", any(handler)).layer(layer);

        for expected in [first, retry, retry] {
            let answer = text(send(&app, keyed("k"), "").await).await;
            assert!(answer.contains(expected), "{policy:?}: {answer}");
            assert_eq!(recovery.unfinished(9).await.unwrap().len(), 1);
        }
    }
}

#[tokio::test]
async fn one_of_two_requests_that_hold_the_lock_at_once_is_handled() {
    let work = Work::default();
    let store = Arc::new(TestStore::default());
    // Each instance has its own locks, like servers that have forgotten a lock after a failover.
    let instance = || {
        let plain = Config::memory().safety(Safety::Plain).build().unwrap();
        work.app(IdempotencyLayer::new(plain, Arc::clone(&store)))
    };
    let first = instance();
    let second = instance();

    let running = tokio::spawn(async move { send(&first, keyed("k"), "").await });
    work.gate.entered().await;
    // The second request has searched the store before the first one began.
    store.finds_nothing.store(true, Ordering::SeqCst);
    let lost = problem(send(&second, keyed("k"), "").await).await;
    assert_eq!(lost["type"], "https://docs.rs/tower-redlock/#lock-lost");

    store.finds_nothing.store(false, Ordering::SeqCst);
    work.gate.open();
    assert_eq!(text(running.await.unwrap()).await, "1");
    assert!(is_replayed(&send(&second, keyed("k"), "").await));
    assert_eq!(work.times(), 1);
}

#[tokio::test]
async fn a_request_that_passes_two_layers_is_recorded_by_the_outer_one() {
    let work = Work::ungated();
    let layer = once(&Store::default());
    let app = work.app(layer.clone()).layer(layer);

    for replayed in [false, true] {
        let answer = send(&app, keyed("k"), "").await;
        assert_eq!(answer.status(), StatusCode::CREATED);
        assert_eq!(is_replayed(&answer), replayed);
    }

    assert_eq!(work.times(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fifty_duplicates_at_two_instances_are_handled_once() {
    let fleet = Fleet::start(3).await;
    let work = Work::ungated();
    let store = Store::default();
    let instance = || work.app(IdempotencyLayer::new(redlock_on(&fleet), Arc::clone(&store)));
    let instances = [instance(), instance()];

    for round in 1..=20 {
        let key = round.to_string();
        let answers =
            join_all((0..50).map(|number| send(&instances[number % 2], keyed(&key), ""))).await;
        for answer in answers {
            let is_expected = [StatusCode::CREATED, StatusCode::LOCKED].contains(&answer.status());
            assert!(is_expected, "{}", answer.status());
        }
        assert_eq!(work.times(), round);
    }

    fleet.eventually_empty(HANG).await;
}

#[tokio::test]
async fn lock_keys_and_record_ids_do_not_contain_the_idempotency_key() {
    let redlock = Redlock::in_memory();
    let seen: Arc<parking_lot::Mutex<Option<(Key, RecordId)>>> = Arc::default();
    let see = Arc::clone(&seen);
    let handler = move |scope: LockScope, id: axum::Extension<RecordId>| async move {
        *see.lock() = Some((scope.lease().unwrap().key().clone(), id.0));
    };
    let layer = IdempotencyLayer::new(redlock, Store::default()).caller(|_: &_| "acme");
    let app = Router::new().route("/", any(handler)).layer(layer);

    send(&app, keyed("very-secret"), "").await;
    let (key, id) = seen.lock().take().unwrap();

    let shown = format!("{} {id} {id:?}", key.as_bytes().escape_ascii());
    assert!(!shown.contains("secret") && !shown.contains("acme"), "{shown}");
    assert!(shown.starts_with(&format!("idempotency:{id}")), "{shown}");
}
