//! The client of the guide to retries.

use std::error::Error;
use std::future::pending;
use std::time::Duration;

use http::{Request, Response};
use redlock_tests::assert_printed;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::{pause, timeout};
use tower::{Layer, ServiceExt, service_fn};
use tower_redlock::client::RetryLayer;

use super::MINUTE;

#[rustfmt::skip]
async fn pay(url: &str, after_the_headers: fn()) -> Result<(), Box<dyn Error>> {
    // The recipe begins.
    // This timeout also ends a body that stalls after the layer has returned the response.
    let web = reqwest::Client::builder().no_proxy().timeout(Duration::from_secs(30)).build()?;
    let client = RetryLayer::new().layer(service_fn({
        let web = web.clone();
        move |request: Request<reqwest::Body>| {
            let web = web.clone();
            async move { web.execute(request.try_into()?).await.map(Response::from) }
        }
    }));

    // Clone the client for each request.
    let request = web.post(url).body("500 cents").build()?;
    let response = client.clone().oneshot(Request::<reqwest::Body>::try_from(request)?).await?;
    after_the_headers();
    let response = reqwest::Response::from(response.map(reqwest::Body::wrap));
    println!("{}: {}", response.status(), response.text().await?);
    // The recipe ends.
    Ok(())
}

#[test]
fn the_guide_has_the_client_that_is_tested() {
    let tested = include_str!("client.rs")
        .replace("(url)", "(\"https://payments.example.com/payments\")")
        .replace(".no_proxy()", "")
        .replace("after_the_headers();", "");
    assert_printed(include_str!("../../../src/guide/client.md"), &tested);
}

/// Pays at a service that drops the first connection, and sends only `response` on the second.
async fn pay_at(response: &str, after_the_headers: fn()) -> Result<(), Box<dyn Error>> {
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
    pay_at("HTTP/1.1 201 Created\r\ncontent-length: 4\r\n\r\npaid", || {}).await.unwrap();
    let stalled = pay_at("HTTP/1.1 201 Created\r\ncontent-length: 99999\r\n\r\npa", pause).await;
    assert!(stalled.unwrap_err().downcast::<reqwest::Error>().unwrap().is_timeout());
}
