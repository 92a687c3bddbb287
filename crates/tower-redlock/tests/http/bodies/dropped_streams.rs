//! A response stream that is dropped before its end.

use std::convert::Infallible;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Path;
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter, on};
use futures_util::{StreamExt, stream};
use http::header::CONTENT_LENGTH;
use http::request::Parts;
use http::{Method, Request};
use http_body_util::BodyExt;
use redlock_core::Redlock;
use tokio::time::{Instant, sleep, timeout};
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::layer::{Disconnect, Hold};
use tower_redlock::records::MemoryRecords;
use tower_redlock::{LockScope, Locked, RedlockLayer};

use crate::support::{AFTER_CANCELLATION, Gate, send, text};
use crate::{AccountId, is_held};

const SECOND: Duration = Duration::from_secs(1);
const KEY: &str = "account:7";
const METHODS: MethodFilter = MethodFilter::GET.or(MethodFilter::POST);

fn scope_only(redlock: &Redlock) -> RedlockLayer {
    RedlockLayer::scope_only(redlock.clone())
}

fn until_body_ends(redlock: &Redlock) -> RedlockLayer {
    RedlockLayer::new(redlock.clone(), |_: &Parts| KEY).hold(Hold::Body)
}

/// Stores a response without its body as soon as that has begun.
fn once(redlock: &Redlock) -> IdempotencyLayer {
    let once = IdempotencyLayer::new(redlock.clone(), MemoryRecords::new());
    once.shared_between_callers().max_response_body(1)
}

/// Yields "ab", calls `before_work`, passes the gate, and yields "cd".
fn halves(gate: &Gate, before_work: impl Fn() + Send + 'static) -> Body {
    let pass = gate.handler();
    let second = stream::once(async move {
        before_work();
        pass().await;
        "cd"
    });
    Body::from_stream(stream::iter(["ab"]).chain(second).map(Ok::<_, Infallible>))
}

fn streams(gate: &Gate) -> MethodRouter {
    let gate = gate.clone();
    on(METHODS, async move || halves(&gate, || ()))
}

/// A handler whose stream owns its `Locked`.
fn streams_locked(gate: &Gate, ensures: bool) -> MethodRouter {
    let gate = gate.clone();
    on(METHODS, async move |account: Locked<Path<AccountId>>| {
        halves(&gate, move || {
            if ensures {
                account.ensure(SECOND).unwrap();
            }
        })
    })
}

async fn respond(route: MethodRouter, method: Method) -> Response {
    let request = Request::builder().method(method).uri("/7").header("idempotency-key", "1");
    send(Router::new().route("/{id}", route), request).await
}

/// Reads the response until its stream waits at the gate, and leaves.
async fn disconnect_halfway(route: MethodRouter, method: Method) {
    let response = respond(route, method).await;
    timeout(SECOND, text(response)).await.expect_err("the stream waits");
    sleep(SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_may_write_stops_and_keeps_its_key_for_one_ttl() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let cases = [
        (streams_locked(&gate, false).route_layer(scope_only(&redlock)), Method::POST),
        (streams_locked(&gate, true).route_layer(scope_only(&redlock)), Method::GET),
        (streams(&gate).route_layer(until_body_ends(&redlock)), Method::POST),
        (
            streams(&gate).route_layer((until_body_ends(&redlock), scope_only(&redlock))),
            Method::POST,
        ),
        (
            streams(&gate)
                .route_layer(until_body_ends(&redlock).finish_within(60 * SECOND).unwrap()),
            Method::POST,
        ),
    ];

    for (case, (route, method)) in cases.into_iter().enumerate() {
        disconnect_halfway(route, method).await;

        timeout(SECOND, gate.dropped()).await.expect("the stream stops");
        sleep(5 * SECOND).await;
        assert!(is_held(&redlock, KEY).await, "{case}");
        sleep(6 * SECOND).await;
        assert!(!is_held(&redlock, KEY).await, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_download_frees_its_key_at_once() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let download = gate.clone();
    let after_a_write = on(METHODS, async move |scope: LockScope| {
        scope.ensure(SECOND).unwrap();
        halves(&download, || ())
    });
    let cancels = until_body_ends(&redlock).on_disconnect(Disconnect::Cancel);
    let cases = [
        (streams_locked(&gate, false).route_layer(scope_only(&redlock)), Method::GET),
        (streams(&gate).route_layer(until_body_ends(&redlock)), Method::GET),
        (after_a_write.route_layer(until_body_ends(&redlock)), Method::GET),
        (streams(&gate).route_layer(until_body_ends(&redlock).read()), Method::POST),
        (streams(&gate).route_layer(cancels), Method::POST),
    ];

    for (case, (route, method)) in cases.into_iter().enumerate() {
        disconnect_halfway(route, method).await;

        assert!(!is_held(&redlock, KEY).await, "{case}");
        redlock.try_lock(KEY).write().await.expect("no reader is left").release().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_has_not_begun_or_has_ended_frees_its_key_at_once() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    gate.open();
    let route = streams(&gate).route_layer(until_body_ends(&redlock));

    drop(respond(route.clone(), Method::POST).await);
    sleep(SECOND).await;
    assert!(!is_held(&redlock, KEY).await);

    assert_eq!(text(respond(route, Method::POST).await).await, "abcd");
    sleep(SECOND).await;
    assert!(!is_held(&redlock, KEY).await);
}

/// hyper drops such a body without polling for its end.
#[tokio::test(start_paused = true)]
async fn a_stream_that_has_sent_its_content_length_frees_its_key_at_once() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    gate.open();
    let handler = async move || ([(CONTENT_LENGTH, "4")], halves(&gate, || ()));
    let mut body =
        respond(on(METHODS, handler).route_layer(until_body_ends(&redlock)), Method::POST)
            .await
            .into_body();

    for _ in ["ab", "cd"] {
        body.frame().await.unwrap().unwrap();
    }
    drop(body);
    sleep(SECOND).await;

    assert!(!is_held(&redlock, KEY).await);
}

/// The stacks in which a stored stream has the key: as an argument, inside, and outside of the record.
fn stored_streams(gate: &Gate, redlock: &Redlock) -> [MethodRouter; 4] {
    [
        streams_locked(gate, true).route_layer(once(redlock)),
        streams_locked(gate, true).route_layer(once(redlock)).route_layer(scope_only(redlock)),
        streams(gate).route_layer(until_body_ends(redlock)).route_layer(once(redlock)),
        streams(gate).route_layer(once(redlock)).route_layer(until_body_ends(redlock)),
    ]
}

#[tokio::test(start_paused = true)]
async fn a_stored_stream_finishes_under_its_lock() {
    for case in 0..4 {
        let redlock = Redlock::in_memory();
        let gate = Gate::default();
        let route = stored_streams(&gate, &redlock)[case].clone();

        disconnect_halfway(route, Method::POST).await;
        sleep(27 * SECOND).await;
        assert!(is_held(&redlock, KEY).await, "{case}");
        gate.open();
        sleep(SECOND).await;

        assert_eq!(gate.finished(), 1, "{case}");
        assert!(!is_held(&redlock, KEY).await, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stored_stream_is_stopped_after_30_seconds_and_keeps_its_key() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();

    for (case, route) in stored_streams(&gate, &redlock).into_iter().enumerate() {
        drop(respond(route, Method::POST).await);
        let disconnected_at = Instant::now();
        gate.dropped().await;

        assert_eq!(disconnected_at.elapsed().as_secs(), 30, "{case}");
        sleep(5 * SECOND).await;
        assert!(is_held(&redlock, KEY).await, "{case}");
        sleep(AFTER_CANCELLATION).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_stored_stream_is_stopped_at_the_limit_of_its_lock() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let limited = until_body_ends(&redlock).max_hold(5 * SECOND).unwrap();

    drop(
        respond(streams(&gate).route_layer(once(&redlock)).route_layer(limited), Method::POST)
            .await,
    );
    let disconnected_at = Instant::now();
    gate.dropped().await;

    assert_eq!((disconnected_at.elapsed() + SECOND / 2).as_secs(), 5);
}

#[tokio::test(start_paused = true)]
async fn a_stored_stream_that_has_lost_its_lock_is_not_read_on() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let limited = until_body_ends(&redlock).max_hold(5 * SECOND).unwrap();
    let route = streams(&gate).route_layer(once(&redlock)).route_layer(limited);

    respond(route, Method::POST).await.into_body().collect().await.unwrap_err();

    timeout(SECOND, gate.dropped()).await.expect("the stream stops");
}

#[tokio::test(start_paused = true)]
async fn an_endless_stored_stream_that_never_waits_is_stopped() {
    let redlock = Redlock::in_memory();
    let layer = once(&redlock);
    let endless = async || Body::from_stream(stream::repeat(Ok::<_, Infallible>("ab")));

    drop(respond(on(METHODS, endless).route_layer(layer.clone()), Method::POST).await);
    let disconnected_at = Instant::now();
    layer.detached().finished().await;

    assert_eq!(disconnected_at.elapsed().as_secs(), 30);
}

#[tokio::test(start_paused = true)]
async fn a_stream_without_a_record_or_under_cancel_is_not_read_on() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let cancels = once(&redlock).lock(|lock| Ok(lock.on_disconnect(Disconnect::Cancel))).unwrap();

    for layer in [once(&redlock).record_if(|_| false), cancels] {
        disconnect_halfway(streams(&gate).route_layer(layer), Method::POST).await;

        timeout(SECOND, gate.dropped()).await.expect("the stream stops");
    }
}
