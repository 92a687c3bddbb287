//! `Retry-After` while another instance of the service holds the lock, on real Redis servers.

use std::time::{Duration, Instant};

use axum::Router;
use axum::routing::post;
use http::{Request, StatusCode};
use redlock_core::config::Safety;
use redlock_core::{Config, Redlock};
use redlock_tests::Fleet;
use tower_redlock::layer::RetryAfter;
use tower_redlock::{RedlockLayer, key};

use crate::support::{Client, serve};

/// The time that the handler takes.
const WORK: Duration = Duration::from_millis(70);

/// Longer than any test takes, so that the lease is never the limit of an estimate.
const TTL: Duration = Duration::from_secs(600);

async fn work() {
    tokio::time::sleep(WORK).await;
}

fn redlock(fleet: &Fleet) -> Redlock {
    let config = Config::servers(fleet.urls())
        .key_prefix("")
        .safety(Safety::Plain)
        .ttl(TTL)
        .server_deadline(Duration::from_secs(10));
    Redlock::new(config.build().unwrap())
}

async fn client(layer: RedlockLayer) -> Client {
    Client::connect(serve(Router::new().route("/{id}", post(work)).layer(layer)).await).await
}

/// Sends a request for a locked key. Returns the header in seconds, and the body in milliseconds:
/// when to try again, and when the lease ends.
async fn refused(client: &mut Client) -> (u64, u64, u64) {
    let response = client.send(Request::post("/locked"), "").await;
    assert_eq!(response.status(), StatusCode::LOCKED);
    let seconds = response.headers()["retry-after"].to_str().unwrap().parse().unwrap();
    let body: serde_json::Value = serde_json::from_slice(response.body()).unwrap();
    let millis = |name: &str| body[name].as_u64().unwrap();
    (seconds, millis("retry_after_ms"), millis("lease_remaining_ms"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_after_estimates_how_long_the_work_takes() {
    let fleet = Fleet::start(3).await;
    let ours = redlock(&fleet);
    let theirs = redlock(&fleet);
    let _held = theirs.lock("path:/locked").await.unwrap();
    let mut unused = client(RedlockLayer::new(ours.clone(), key::path())).await;
    let mut client = client(RedlockLayer::new(ours, key::path())).await;
    let half = TTL.as_millis() as u64 / 2;

    // Another layer, because the time grows with each refusal for a key.
    let (seconds, millis, lease) = refused(&mut unused).await;
    assert_eq!((seconds, millis), (1, 1_000), "nothing was measured yet");
    assert!(lease > half, "{lease}");

    let mut longest = Duration::ZERO;
    for _ in 0..20 {
        let start = Instant::now();
        assert_eq!(client.send(Request::post("/free"), "").await.status(), StatusCode::OK);
        longest = longest.max(start.elapsed());
    }

    let (seconds, millis, lease) = refused(&mut client).await;
    // The mean and its deviation are at most the longest request, however slow this machine is.
    let limits = WORK.as_millis() as u64..=5 * longest.as_millis() as u64 + 5;
    assert!(limits.contains(&millis), "{millis} is not in {limits:?}");
    assert_eq!(seconds, millis.div_ceil(1_000));
    assert!(lease > half, "{lease}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_after_can_be_the_lease_or_a_fixed_time() {
    let fleet = Fleet::start(3).await;
    let ours = redlock(&fleet);
    let theirs = redlock(&fleet);
    let _held = theirs.lock("path:/locked").await.unwrap();
    let layer = |retry_after| RedlockLayer::new(ours.clone(), key::path()).retry_after(retry_after);

    let (seconds, millis, lease) = refused(&mut client(layer(RetryAfter::Lease)).await).await;
    assert_eq!((seconds, millis), (lease.div_ceil(1_000), lease));

    let fixed = RetryAfter::Fixed(Duration::from_millis(2_500));
    let (seconds, millis, _) = refused(&mut client(layer(fixed)).await).await;
    assert_eq!((seconds, millis), (3, 2_500));
}
