//! The recipe of the API docs of `PendingRecord::discard`, for a middleware that can't begin its
//! transaction.

use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::{Router, extract::Request, routing::post};
use http::{StatusCode, request::Builder};
use redlock_core::Redlock;
use redlock_tests::assert_printed;
use tower_redlock::RedlockLayer;
use tower_redlock::idempotency::PendingRecord;
use tower_redlock::records::RecordStore;

use super::{MINUTE, status_of};
use crate::policy::{Policy, WithPolicy};
use crate::{Store, Work, is_replayed, keyed, once, send};

// The recipe begins.
fn begin_failed(request: &Request) -> Response {
    let response = StatusCode::SERVICE_UNAVAILABLE.into_response();
    match request.extensions().get::<PendingRecord>() {
        Some(record) => record.discard(response),
        None => response, // no `IdempotencyLayer` records this request
    }
}
// The recipe ends.

/// The request header `fault` names the step that fails. A commit fails after it has taken effect.
async fn in_transaction(request: Request, next: Next) -> Response {
    let fault = request.headers().get("fault").cloned();
    let error = StatusCode::SERVICE_UNAVAILABLE.into_response();
    match fault.as_ref().map(|fault| fault.to_str().unwrap()) {
        Some("begin") => begin_failed(&request),
        Some("begin, without discard") => error,
        Some("commit") => {
            next.run(request).await;
            error
        }
        Some("commit, with discard") => {
            let record = request.extensions().get::<PendingRecord>().unwrap().clone();
            next.run(request).await;
            record.discard(error)
        }
        _ => next.run(request).await,
    }
}

fn app(work: &Work, store: &Store, policy: Policy) -> Router {
    let work = work.clone();
    let lock = RedlockLayer::scope_only(Redlock::in_memory()).finish_within(MINUTE).unwrap();
    Router::new()
        .route("/", post(move |request: Request| work.handle(request)))
        .route_layer(from_fn(in_transaction))
        .route_layer(lock)
        .route_layer(once(store).shared_between_callers().with_policy(policy).optional())
}

fn failing(step: &str) -> Builder {
    keyed("a").header("fault", step)
}

#[test]
fn the_api_docs_have_the_failed_begin_that_is_tested() {
    let docs = include_str!("../../../src/idempotency/pending.rs");
    assert_printed(docs, include_str!("failed_begin.rs"));
}

#[tokio::test(start_paused = true)]
async fn the_retry_after_a_failed_begin_is_handled_if_the_error_was_discarded_or_under_pass_to_handler()
 {
    for (policy, failed) in
        [(Policy::Refuse, 409), (Policy::RerunAtOnce, 201), (Policy::SafeToRepeat, 503)]
    {
        for (step, status) in [("begin", 201), ("begin, without discard", failed)] {
            let work = Work::ungated();
            let app = app(&work, &Store::default(), policy);

            assert_eq!(send(&app, failing(step), "").await.status(), 503);
            let retry = send(&app, keyed("a"), "").await;
            let last = send(&app, keyed("a"), "").await;

            assert_eq!(retry.status(), status, "{policy:?}, {step}");
            assert_eq!(is_replayed(&last), status != 409);
            assert_eq!(work.times(), usize::from(status == 201));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_without_a_record_gets_the_error_of_its_failed_begin() {
    let app = app(&Work::ungated(), &Store::default(), Policy::Refuse);

    let response = send(&app, Request::post("/").header("fault", "begin"), "").await;

    assert_eq!(response.status(), 503);
}

#[tokio::test(start_paused = true)]
async fn a_failed_begin_keeps_the_attempt_of_an_interrupted_request() {
    let store = Store::default();
    let app = app(&Work::ungated(), &store, Policy::RerunAtOnce);
    let panicking = keyed("a").header("answer", 666);
    assert_eq!(status_of(&app, panicking, "").await, None);
    tokio::time::sleep(MINUTE).await;

    assert_eq!(send(&app, failing("begin"), "").await.status(), 503);

    assert_eq!(store.unfinished(9).await.unwrap().len(), 1);
}

/// The API docs warn of this.
#[tokio::test(start_paused = true)]
async fn the_retry_after_a_failed_commit_repeats_the_work_only_if_the_error_was_discarded() {
    for (step, runs) in [("commit", 1), ("commit, with discard", 2)] {
        let work = Work::ungated();
        let app = app(&work, &Store::default(), Policy::Refuse);

        assert_eq!(send(&app, failing(step), "").await.status(), 503);
        send(&app, keyed("a"), "").await;

        assert_eq!(work.times(), runs, "{step}");
    }
}
