//! The client of `docs/once/client.md`.

use std::error::Error;
use std::future::pending;
use std::time::Duration;

use axum::Router;
use axum::response::Redirect;
use axum::routing::{get, post};
use http::header::LOCATION;
use http::{Request, Response, StatusCode};
use redlock_tests::assert_printed;
use reqwest::ResponseBuilderExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::{pause, timeout};
use tower::{Layer, ServiceExt, service_fn};
use tower_redlock::client::RetryLayer;

use super::MINUTE;

#[rustfmt::skip]
async fn pay(url: &str, after_the_headers: impl FnOnce(&reqwest::Response)) -> Result<(), Box<dyn Error>> {
    // The recipe begins.
    // This timeout also ends a body that stalls after the layer has returned the response.
    let web = reqwest::Client::builder().no_proxy().timeout(Duration::from_secs(30)).build()?;
    let client = RetryLayer::new().layer(service_fn({
        let web = web.clone();
        move |request: Request<reqwest::Body>| {
            let web = web.clone();
            async move {
                let response = web.execute(request.try_into()?).await?;
                // `Response::from` drops the URL, which errors and a relative `Location` need.
                let with_url = Response::builder().url(response.url().clone());
                let extensions = with_url.extensions_ref().cloned().unwrap_or_default();
                let mut response = Response::from(response);
                response.extensions_mut().extend(extensions);
                Ok::<_, reqwest::Error>(response)
            }
        }
    }));

    // Clone the client for each request.
    let request = web.post(url).body("500 cents").build()?;
    let response = client.clone().oneshot(Request::<reqwest::Body>::try_from(request)?).await?;
    let response = reqwest::Response::from(response.map(reqwest::Body::wrap));
    after_the_headers(&response);
    println!("{}: {}", response.status(), response.text().await?);
    // The recipe ends.
    Ok(())
}

#[test]
fn the_guide_has_the_client_that_is_tested() {
    let tested = include_str!("client.rs")
        .replace("(url)", "(\"https://payments.example.com/payments\")")
        .replace(".no_proxy()", "")
        .replace("after_the_headers(&response);", "");
    assert_printed(include_str!("../../../../../docs/once/client.md"), &tested);
}

/// Pays at a service that drops the first connection, and sends only `response` on the second.
async fn pay_at(
    response: &str,
    after_the_headers: fn(&reqwest::Response),
) -> Result<(), Box<dyn Error>> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let service = async {
        drop(listener.accept().await.unwrap());
        let (mut connection, _) = listener.accept().await.unwrap();
        connection.read_u8().await.unwrap();
        connection.write_all(response.as_bytes()).await.unwrap();
        pending().await
    };
    tokio::select! {
        paid = timeout(2 * MINUTE, Box::pin(pay(&url, after_the_headers))) => paid.expect("an end in time"),
        never = service => never,
    }
}

#[tokio::test]
async fn the_client_retries_after_a_lost_connection_and_gives_up_on_a_body_that_stalls() {
    pay_at("HTTP/1.1 201 Created\r\ncontent-length: 4\r\n\r\npaid", |_| {}).await.unwrap();
    let stalled =
        pay_at("HTTP/1.1 201 Created\r\ncontent-length: 99999\r\n\r\npa", |_| pause()).await;
    assert!(stalled.unwrap_err().downcast::<reqwest::Error>().unwrap().is_timeout());
}

#[tokio::test]
async fn the_response_has_its_url_after_an_error_a_redirect_or_a_relative_location() {
    let service = Router::new()
        .route("/declined", post(StatusCode::PAYMENT_REQUIRED))
        .route("/accepted", post((StatusCode::ACCEPTED, [(LOCATION, "/receipt")])))
        .route("/paid", post(async || Redirect::to("/receipt")))
        .route("/receipt", get("paid"));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let origin = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move { axum::serve(listener, service).await });

    for (path, last_path) in
        [("/declined", "/declined"), ("/accepted", "/accepted"), ("/paid", "/receipt")]
    {
        let mut url = String::new();

        let note_url = |response: &reqwest::Response| url = response.url().to_string();
        Box::pin(pay(&format!("{origin}{path}"), note_url)).await.unwrap();

        assert_eq!(url, format!("{origin}{last_path}"));
    }
}
