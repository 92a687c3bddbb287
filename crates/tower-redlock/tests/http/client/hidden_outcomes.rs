//! A retry that is refused before it reaches the record of an earlier try.

use std::error::Error;
use std::io;
use std::sync::Arc;

use axum::body::Body;
use http::request::Builder;
use http::{Request, Response};
use parking_lot::Mutex;
use tower::{Layer, service_fn};
use tower_redlock::client::{RetryError, RetryLayer};

use super::{Answer, send};

/// Sends a request to a service that gives these answers in turn. An answer is `lost`, or a status
/// with an optional header.
async fn call(request: Builder, answers: &[&str]) -> Result<Answer, RetryError> {
    let retries = u32::try_from(answers.len() - 1).unwrap();
    let answers: Vec<_> = answers.iter().map(|answer| response(answer)).collect();
    let answers = Arc::new(Mutex::new(answers.into_iter()));
    let service = service_fn(move |_: Request<Body>| {
        std::future::ready(answers.lock().next().expect("an answer for each try"))
    });
    send(RetryLayer::new().max_retry(retries).layer(service), request, "").await
}

fn response(answer: &str) -> io::Result<Response<Body>> {
    let response = match answer.split_once(' ') {
        None if answer == "lost" => return Err(io::ErrorKind::ConnectionReset.into()),
        None => Response::builder().status(answer),
        Some((status, header)) => Response::builder().status(status).header(header, 1),
    };
    Ok(response.body(Body::empty()).unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_refusal_after_a_try_with_an_unknown_outcome_is_an_error_with_the_key() {
    for unknown in ["lost", "408", "423 retry-after", "429", "502", "503", "504"] {
        for refusal in ["401", "403", "404"] {
            let request = Request::post("/").header("idempotency-key", "k");

            let error = call(request, &[unknown, "503 retry-after", refusal]).await.unwrap_err();

            assert_eq!(error.idempotency_key().unwrap(), "k");
            assert_eq!(error.tries(), 3);
            assert!(error.source().unwrap().to_string().contains(refusal), "{error:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_is_returned_if_no_try_can_have_done_the_work() {
    for answers in [&["401"][..], &["429 retry-after", "401"], &["503 retry-after", "401"]] {
        let answer = call(Request::post("/"), answers).await.unwrap();

        assert_eq!(answer.status, 401, "{answers:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_that_is_the_outcome_of_the_request_is_returned() {
    for refusal in ["404 idempotent-replayed", "403 idempotency-expires-in", "402"] {
        let answer = call(Request::post("/"), &["lost", refusal]).await.unwrap();

        assert_eq!(answer.status.as_str(), &refusal[..3]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_is_returned_for_a_safe_method_and_for_a_request_without_a_key() {
    for request in [Request::get("/").header("idempotency-key", "k"), Request::delete("/")] {
        let answer = call(request, &["lost", "404"]).await.unwrap();

        assert_eq!(answer.status, 404);
    }
}
