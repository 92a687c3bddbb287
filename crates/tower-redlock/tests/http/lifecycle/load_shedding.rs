//! The honest users of a route, beside a client that abandons many requests at once.

use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Path;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, post};
use futures_util::future::join_all;
use http::header::{CONTENT_TYPE, RETRY_AFTER};
use http::request::Parts;
use http::{Request, StatusCode};
use redlock_core::Redlock;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};
use tower::Layer;
use tower_redlock::idempotency::{EventId, HEADER, IdempotencyLayer};
use tower_redlock::records::MemoryRecords;
use tower_redlock::{Locked, RedlockLayer};

use crate::support::send;
use crate::{AccountId, keyed};

const MOMENT: Duration = Duration::from_millis(10);
const SECOND: Duration = Duration::from_secs(1);

const JSON: &str = "application/json";
const GRPC: &str = "application/grpc";

/// The path says for how many milliseconds the handler works, and how it answers. A number below
/// 100 is a gRPC code.
fn works() -> MethodRouter {
    post(async |Path((millis, status)): Path<(u64, u16)>| {
        sleep(Duration::from_millis(millis)).await;
        match StatusCode::from_u16(status) {
            Ok(status) => status.into_response(),
            Err(_) => Status::new(Code::from_i32(status.into()), "").into_http::<Body>(),
        }
    })
}

fn app(route: MethodRouter) -> Router {
    Router::new().route("/{millis}/{status}", route)
}

fn once(redlock: &Redlock) -> IdempotencyLayer {
    IdempotencyLayer::new(redlock.clone(), MemoryRecords::new()).shared_between_callers()
}

async fn call_with_key(app: &Router, millis: u32, status: u16, key: &str) -> Response {
    let request = Request::post(format!("/{millis}/{status}")).header(HEADER, key);
    let content_type = if status < 100 { GRPC } else { JSON };
    send(app.clone(), request.header(CONTENT_TYPE, content_type)).await
}

async fn call(app: &Router, millis: u32, status: u16) -> Response {
    call_with_key(app, millis, status, &fastrand::u64(..).to_string()).await
}

fn is_shed(response: &Response) -> bool {
    let is_unavailable = response.headers().contains_key("grpc-retry-pushback-ms");
    is_unavailable || (response.status() == 503 && response.headers().contains_key(RETRY_AFTER))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Retry {
    SameKey,
    NewKey,
}

/// Returns how many of 60 quick requests are refused, which arrive within 6 seconds. Meanwhile
/// 200 slow calls time out together, and are retried after a second.
async fn refused_beside_a_batch(app: &Router, status: u16, retry: Retry) -> usize {
    let end = Instant::now() + 6 * SECOND;
    let slow_call = async |number: u32| {
        // The timeouts fall between two of the quick requests.
        sleep(3 * MOMENT).await;
        while Instant::now() < end {
            let key =
                if retry == Retry::SameKey { number.into() } else { fastrand::u64(..) }.to_string();
            let _any_answer = timeout(SECOND, call_with_key(app, 20_000, status, &key)).await;
            sleep(SECOND).await;
        }
    };
    let quick_call = async |number: u32| {
        sleep(number * SECOND / 10).await;
        is_shed(&call(app, 5, status).await)
    };

    let batch = join_all((0..200).map(slow_call));
    let (_, refusals) = tokio::join!(batch, join_all((0..60).map(quick_call)));
    refusals.into_iter().filter(|&is_refused| is_refused).count()
}

#[tokio::test(start_paused = true)]
async fn a_batch_whose_calls_time_out_together_causes_no_refusal_of_others() {
    type Stack = fn(&Redlock) -> Router;
    let lock: Stack = |redlock| app(works().layer(keyed(redlock)));
    let idempotency: Stack = |redlock| app(works().layer(once(redlock)));
    let webhooks: Stack =
        |redlock| app(works().layer(once(redlock).webhooks(EventId::header(HEADER))));
    let around_the_router: Stack =
        |redlock| Router::new().fallback_service(keyed(redlock).layer(app(works())));
    let cases = [
        (lock, 200, Retry::SameKey),
        (lock, 404, Retry::NewKey),
        (lock, Code::NotFound as u16, Retry::SameKey),
        (idempotency, 200, Retry::SameKey),
        (webhooks, 200, Retry::SameKey),
        (around_the_router, 200, Retry::NewKey),
    ];

    for (case, (stack, status, retry)) in cases.into_iter().enumerate() {
        let app = stack(&Redlock::in_memory());

        assert_eq!(refused_beside_a_batch(&app, status, retry).await, 0, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn hanging_requests_do_not_add_up_on_a_route_that_usually_answers_404() {
    let app = app(works().layer(keyed(&Redlock::in_memory())));

    for _ in 0..25 {
        abandon(&app, 8, 29).await;
        sleep(SECOND).await;

        assert_eq!(call(&app, 0, 404).await.status(), 404);
        assert_eq!(call(&app, 0, 404).await.status(), 404);
    }
}

/// Sends requests whose handlers work for these seconds, and disconnects a moment later.
async fn abandon(app: &Router, requests: usize, seconds: u32) {
    join_all((0..requests).map(|_| timeout(MOMENT, call(app, seconds * 1_000, 200)))).await;
}

#[tokio::test(start_paused = true)]
async fn a_route_sheds_load_only_after_half_a_second_without_a_success() {
    let app = app(works().layer(keyed(&Redlock::in_memory())));
    abandon(&app, 128, 2).await;

    sleep(SECOND / 2 - MOMENT).await;
    assert_eq!(call(&app, 0, 500).await.status(), 500);

    sleep(MOMENT).await;
    assert!(is_shed(&call(&app, 0, 200).await));
}

/// What a route that sheds load does after a trial request.
#[derive(Debug, PartialEq, Eq)]
enum AfterTrial {
    Opens,
    AdmitsOneMoreTrial,
    StaysClosed,
}

async fn after_trial(app: &Router, trial: impl Future<Output = Response>) -> AfterTrial {
    abandon(app, 128, 2).await;
    sleep(SECOND).await;
    trial.await;

    match [is_shed(&call(app, 0, 500).await), is_shed(&call(app, 0, 500).await)] {
        [false, false] => AfterTrial::Opens,
        [false, true] => AfterTrial::AdmitsOneMoreTrial,
        [true, _] => AfterTrial::StaysClosed,
    }
}

#[tokio::test(start_paused = true)]
async fn the_status_of_a_trial_request_decides_whether_its_route_opens() {
    let cases: [(AfterTrial, &[u16]); 3] = [
        (AfterTrial::Opens, &[200, 303, 400, 402, 404, 412, 422, 0, 3, 5, 7, 9, 11, 16]),
        (AfterTrial::AdmitsOneMoreTrial, &[409, 423, 429, 6, 8, 10]),
        (AfterTrial::StaysClosed, &[408, 500, 503, 504, 1, 2, 4, 12, 13, 14, 15]),
    ];

    for (expected, statuses) in cases {
        for &status in statuses {
            let app = app(works().layer(keyed(&Redlock::in_memory())));

            assert_eq!(after_trial(&app, call(&app, 0, status)).await, expected, "{status}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_trial_whose_lock_is_refused_passes_to_the_next_request_whatever_its_status() {
    let redlock = Redlock::in_memory();
    let _busy = redlock.lock("busy").await.unwrap();
    let lock = RedlockLayer::new(redlock.clone(), |request: &Parts| {
        request.headers[HEADER].to_str().unwrap().to_owned()
    });
    let as_400 = lock.clone().on_rejection(|rejection| {
        let is_locked = rejection.status() == StatusCode::LOCKED;
        if is_locked { StatusCode::BAD_REQUEST } else { rejection.status() }
    });
    let routes = [
        works().layer(lock.clone()),
        works().layer((once(&redlock), lock.clone())),
        works().layer((once(&redlock), as_400)),
        works().layer((once(&redlock).webhooks(EventId::header(HEADER)), lock)),
    ];

    for (case, route) in routes.into_iter().enumerate() {
        let app = app(route);

        let after = after_trial(&app, call_with_key(&app, 0, 200, "busy")).await;

        assert_eq!(after, AfterTrial::AdmitsOneMoreTrial, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_trial_whose_argument_is_locked_passes_to_the_next_request() {
    let redlock = Redlock::in_memory();
    let hangs = async |_: Locked<Path<AccountId>>| sleep(1_000 * SECOND).await;
    let app = Router::new().route("/{id}", post(hangs)).layer(RedlockLayer::scope_only(redlock));
    let call = |account: u32| send(app.clone(), Request::post(format!("/{account}")));
    join_all((0..128).map(|account| timeout(MOMENT, call(account)))).await;
    sleep(SECOND).await;

    assert_eq!(call(0).await.status(), StatusCode::LOCKED);

    timeout(MOMENT, call(200)).await.expect_err("the next trial runs");
    assert!(is_shed(&call(201).await));
}

#[tokio::test(start_paused = true)]
async fn the_refusal_of_a_request_that_was_no_trial_admits_no_other() {
    let app = app(works().layer(keyed(&Redlock::in_memory())));

    let (conflict, ()) = tokio::join!(call(&app, 700, 409), abandon(&app, 128, 2));

    assert_eq!(conflict.status(), StatusCode::CONFLICT);
    assert!(is_shed(&call(&app, 0, 200).await));
}
