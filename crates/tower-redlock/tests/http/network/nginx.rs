//! Two instances of the tutorial's service behind a real nginx.

use std::collections::BTreeMap;
use std::future::pending;
use std::net::SocketAddr;

use axum::Router;
use axum::extract::Query;
use axum::routing::{get, post};
use futures_util::{StreamExt, stream};
use http::Request;
use redlock_core::{Config, Key};
use redlock_tests::testkit::Nginx;
use redlock_tests::{Fleet, plain_config};
use tokio::net::TcpListener;
use tower_redlock::{LockResource, Locked, RedlockLayer, key};

use crate::support::{Client, SERVER_DEADLINE, redlock_on, serve};

const REQUESTS: usize = 200;

include!("../../idempotency/recipes/locks/app.rs");

async fn redeem(_: Locked<Query<VoucherId>>) {}

/// Starts one instance with the tutorial's server, and one with axum's.
async fn instances(fleet: &Fleet) -> [SocketAddr; 2] {
    let config = || plain_config(fleet.urls()).server_deadline(SERVER_DEADLINE).build().unwrap();
    let service = |config| app(config).route("/unlocked", get(async || ()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let first = config();
    let server = tower_redlock::serve(listener, service(first.clone()), first);
    tokio::spawn(server.with_graceful_shutdown(pending()).into_future());
    [address, serve(service(config())).await]
}

/// Counts the statuses of uploads to `path`, and of a request without a lock after each upload.
async fn statuses(proxy: SocketAddr, path: &str, body: &'static str) -> [BTreeMap<u16, usize>; 2] {
    let pairs = stream::iter(0..REQUESTS).map(async |_| {
        let upload = Client::connect(proxy).await.send(Request::post(path), body).await;
        let unlocked = Client::connect(proxy).await.send(Request::get("/unlocked"), "").await;
        [upload.status(), unlocked.status()]
    });
    let mut counts = [BTreeMap::new(), BTreeMap::new()];
    for pair in pairs.buffer_unordered(8).collect::<Vec<_>>().await {
        for (count, status) in counts.iter_mut().zip(pair) {
            *count.entry(status.as_u16()).or_default() += 1;
        }
    }
    counts
}

/// Each body has the one second for which an instance discards it, on loopback.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs nginx: run by .ci/full"]
async fn each_refusal_passes_through_nginx_and_other_routes_stay_available() {
    let fleet = Fleet::start(1).await;
    let instances = instances(&fleet).await;
    let holder = redlock_on(&fleet);
    let _account = holder.lock("account:7").await.unwrap();
    let _voucher = holder.lock("voucher:1").await.unwrap();
    let mut failures = Vec::new();

    for (keepalive, bytes) in [(true, 30_000), (true, 900_000), (false, 900_000)] {
        let body = &*"x".repeat(bytes).leak();
        for (path, status) in [
            ("/accounts/7/redeem?voucher=2", 423),
            ("/accounts/8/redeem?voucher=1", 423),
            ("/accounts/x/redeem?voucher=2", 400),
        ] {
            let nginx = Nginx::start(&instances, keepalive).await;
            let counts = statuses(nginx.address(), path, body).await;
            let run = format!("keepalive {keepalive}, {bytes} bytes to {path}: {counts:?}");
            println!("{run}");
            if counts != [status, 200].map(|status| BTreeMap::from([(status, REQUESTS)])) {
                failures.push(format!("{run}\n{}", nginx.errors().lines().next().unwrap_or("")));
            }
        }
    }

    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
