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
/// followed by the names of headers. The name `problem` stands for problem details.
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
    if answer == "lost" {
        return Err(io::ErrorKind::ConnectionReset.into());
    }
    let mut words = answer.split(' ');
    let response = Response::builder().status(words.next().unwrap());
    let response = words.fold(response, |response, name| match name {
        "problem" => response.header("content-type", "application/problem+json; charset=utf-8"),
        name => response.header(name, 1),
    });
    Ok(response.body(Body::empty()).unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_refusal_after_a_try_with_an_unknown_outcome_is_an_error_with_the_key() {
    // Varnish sends a 503 with `Retry-After` in place of a response that it has lost.
    let unavailable = ["503", "503 retry-after", "503 problem"];
    let others = ["lost", "408", "423 retry-after", "429", "502 retry-after problem", "504"];
    for unknown in unavailable.into_iter().chain(others) {
        for refusal in ["401", "403", "404"] {
            let request = Request::post("/").header("idempotency-key", "k");

            let error = call(request, &[unknown, "429 retry-after", refusal]).await.unwrap_err();

            assert_eq!(error.idempotency_key().unwrap(), "k");
            assert_eq!(error.tries(), 3);
            assert!(error.source().unwrap().to_string().contains(refusal), "{error:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_is_returned_if_no_try_can_have_done_the_work() {
    for answers in [&["401"][..], &["429 retry-after", "401"], &["503 retry-after problem", "401"]]
    {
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
