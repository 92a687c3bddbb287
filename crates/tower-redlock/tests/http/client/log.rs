//! The events of `client::RetryLayer`.

use bytes::Bytes;
use http::Request;
use http_body_util::Full;
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use redlock_tests::{Log, own_process};
use tower::{Layer, ServiceExt};
use tower_redlock::client::RetryLayer;
use tracing::Level;

#[tokio::test]
async fn each_retry_is_logged_without_the_key_and_the_url() {
    own_process!();
    let log = Log::listen(Level::DEBUG);

    // The port without a listener refuses connections.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let url = format!("http://{}/?password=hidden", socket.local_addr().unwrap());
    let http = Client::builder(TokioExecutor::new()).build_http::<Full<Bytes>>();
    let client = RetryLayer::new().max_retry(2).layer(http);
    let request = Request::post(url).header("idempotency-key", "hidden").body(Full::default());
    client.oneshot(request.unwrap()).await.unwrap_err();

    let text = log.text();
    let lines: Vec<_> =
        text.lines().filter(|line| line.contains("tower_redlock::client")).collect();
    assert_eq!(lines.len(), 2, "{text}");
    assert!(lines.iter().all(|line| line.contains("DEBUG") && line.contains("refused")), "{text}");
    assert!(lines[1].contains("tries=2") && !lines.concat().contains("hidden"), "{text}");
}
