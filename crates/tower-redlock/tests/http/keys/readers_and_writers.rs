//! Requests that read a resource share it, and one that writes excludes all others, in two
//! instances of a service with real Redis servers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::extract::Path;
use axum::routing::{get, post, put};
use futures_util::future::join_all;
use http::{Method, Request, Response, StatusCode};
use redlock_core::{Key, Redlock};
use redlock_tests::{Fleet, HANG};
use serde::Deserialize;
use tokio::task::JoinHandle;
use tower_redlock::extract::{Exclusive, Permits, Read, Write};
use tower_redlock::layer::{Disconnect, RetryAfter};
use tower_redlock::{LockResource, LockScope, Locked, RedlockLayer, Rejection};

use crate::support::{Client, Gate, problem, redlock_on, send, serve};

#[derive(Deserialize)]
struct CatalogId(String);

impl LockResource for CatalogId {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("catalog:{}", self.0))
    }
}

/// Sends a request on its own connection.
fn request(
    address: SocketAddr,
    method: Method,
    path: &'static str,
) -> JoinHandle<Response<bytes::Bytes>> {
    let request = Request::builder().method(method).uri(path);
    tokio::spawn(async move { Client::connect(address).await.send(request, "").await })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_writer_in_one_instance_excludes_the_requests_of_the_other() {
    let fleet = Fleet::start(3).await;
    let gate = Gate::default();
    // The default depends on the time for which earlier requests held the lock.
    let second = RetryAfter::Fixed(Duration::from_secs(1));
    let mut instances = Vec::new();
    for _ in 0..2 {
        let redlock = redlock_on(&fleet);
        let read = gate.handler();
        let write = gate.handler();
        let arguments = get(move |_: Locked<Path<CatalogId>, Read>| read())
            .put(move |_: Locked<Path<CatalogId>, Write>| write())
            .layer(
                RedlockLayer::scope_only(redlock.clone())
                    .retry_after(second)
                    .on_disconnect(Disconnect::Cancel),
            );
        let layer = RedlockLayer::new(redlock, |_: &http::request::Parts| "catalog:7");
        let layer = layer.retry_after(second).on_disconnect(Disconnect::Cancel);
        let layers = get(gate.handler())
            .layer(layer.clone().read())
            .merge(put(gate.handler()).layer(layer.write()));
        let app = Router::new().route("/argument/{id}", arguments).route("/layer/{id}", layers);
        instances.push(serve(app).await);
    }
    let [ours, theirs] = instances[..] else { panic!("two instances") };
    let paths = ["/argument/7", "/layer/7"];

    let refused = async |instance, method: &Method| {
        for path in paths {
            let response = request(instance, method.clone(), path).await.unwrap();
            assert_eq!(response.status(), StatusCode::LOCKED, "{method} {path}");
            assert_eq!(response.headers()["retry-after"], "1", "{method} {path}");
        }
    };

    for path in paths {
        let writer = request(ours, Method::PUT, path);
        gate.entered().await;
        for instance in [ours, theirs] {
            refused(instance, &Method::GET).await;
            refused(instance, &Method::PUT).await;
        }
        writer.abort();
        gate.dropped().await;
        fleet.eventually_empty(HANG).await;
    }
    let mut readers = Vec::new();
    for (instance, path) in [(ours, paths[0]), (theirs, paths[0]), (ours, paths[1])] {
        readers.push(request(instance, Method::GET, path));
        gate.entered().await;
    }
    refused(theirs, &Method::PUT).await;
    gate.open();

    for reader in readers {
        assert_eq!(reader.await.unwrap().status(), StatusCode::OK);
    }
    assert_eq!(request(theirs, Method::PUT, paths[0]).await.unwrap().status(), StatusCode::OK);
    fleet.eventually_empty(HANG).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_writer_is_alone_and_all_requests_succeed_within_their_wait() {
    const WRITER: usize = 1_000;
    let fleet = Fleet::start(3).await;
    let inside = Arc::new(AtomicUsize::new(0));
    let mut instances = Vec::new();

    for _ in 0..2 {
        let reads = inside.clone();
        let writes = inside.clone();
        let read = async move |_: Locked<Path<CatalogId>, Read>| {
            assert!(reads.fetch_add(1, Ordering::SeqCst) < WRITER, "a reader beside a writer");
            tokio::time::sleep(Duration::from_millis(5)).await;
            reads.fetch_sub(1, Ordering::SeqCst);
        };
        let write = async move |catalog: Locked<Path<CatalogId>, Write>| {
            assert_eq!(catalog.leases().len(), 1);
            assert_eq!(writes.fetch_add(WRITER, Ordering::SeqCst), 0, "a writer beside others");
            tokio::time::sleep(Duration::from_millis(2)).await;
            writes.fetch_sub(WRITER, Ordering::SeqCst);
        };
        let layer = RedlockLayer::scope_only(redlock_on(&fleet)).wait(HANG);
        let app = Router::new().route("/{id}", get(read).put(write)).layer(layer);

        instances.push(serve(app).await);
    }

    let requests = (0..60).map(|number| {
        let method = if number % 6 < 2 { Method::PUT } else { Method::GET };
        request(instances[number % 2], method, "/7")
    });
    for response in join_all(requests).await {
        let response = response.unwrap();
        assert_eq!(response.status(), StatusCode::OK, "{:?}", response.body());
    }
    fleet.eventually_empty(HANG).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_writer_that_loses_the_lock_of_one_reader_is_stopped() {
    let fleet = Fleet::start(3).await;
    let gate = Gate::default();
    let handler = gate.handler();
    let write = async move |_: Locked<Path<CatalogId>, Write>| handler().await;
    // A renewal notices the loss.
    let layer = RedlockLayer::scope_only(redlock_on(&fleet)).ttl(Duration::from_secs(10)).unwrap();
    let app = Router::new().route("/{id}", post(write)).layer(layer);

    let writer = request(serve(app).await, Method::POST, "/7");
    gate.entered().await;
    for server in fleet.iter() {
        server.delete("catalog:7#r5").await;
    }

    assert_eq!(writer.await.unwrap().status(), StatusCode::INTERNAL_SERVER_ERROR);
    assert_eq!(gate.finished(), 0);
}

#[tokio::test]
async fn the_fencing_tokens_of_writers_grow() {
    let redlock = Redlock::in_memory();
    let read = async |catalog: Locked<Path<CatalogId>, Read>| {
        assert!(catalog.lease().is_some());
        format!("{:?}", catalog.fencing_token())
    };
    let write = async |catalog: Locked<Path<CatalogId>, Write>| {
        catalog.fencing_token().unwrap().to_string()
    };
    let app = Router::new().route("/{id}", get(read).put(write));
    let app = app.layer(RedlockLayer::scope_only(redlock));
    let mut tokens = Vec::new();

    for _ in 0..3 {
        let token = crate::support::text(send(app.clone(), Request::put("/7")).await).await;
        tokens.push(token.parse::<u64>().unwrap());
        assert_eq!(crate::support::text(send(app.clone(), Request::get("/7")).await).await, "None");
    }

    assert!(tokens.is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");
}

/// The time of this test is virtual, so a request that waits for itself fails at once.
#[tokio::test(start_paused = true)]
async fn a_request_shares_its_own_lock_only_if_that_includes_the_second_one() {
    macro_rules! twice {
        ($first:ty, $second:ty) => {{
            type First = Locked<Path<CatalogId>, $first>;
            type Second = Locked<Path<CatalogId>, $second>;
            let handler = async |first: First, second: Second| {
                let [first, second] = [first.lease().unwrap(), second.lease().unwrap()];
                assert_eq!(first.token(), second.token());
            };
            (concat!(stringify!($first), " and ", stringify!($second)), post(handler))
        }};
    }
    let scope = async |_: Locked<Path<CatalogId>, Read>, scope: LockScope| {
        scope.lock("catalog:7").await?;
        Ok::<_, Rejection>(())
    };
    let shared = [
        twice!(Exclusive, Exclusive),
        twice!(Read, Read),
        twice!(Write, Write),
        twice!(Write, Read),
        twice!(Permits<2>, Permits<2>),
    ];
    let refused = [
        twice!(Exclusive, Read),
        twice!(Exclusive, Write),
        twice!(Exclusive, Permits<2>),
        twice!(Read, Exclusive),
        twice!(Read, Write),
        twice!(Read, Permits<2>),
        twice!(Write, Exclusive),
        twice!(Write, Permits<2>),
        twice!(Permits<2>, Exclusive),
        twice!(Permits<2>, Read),
        twice!(Permits<2>, Write),
        twice!(Permits<2>, Permits<3>),
        ("Read and LockScope", post(scope)),
    ];
    let redlock = Redlock::in_memory();
    let layer = RedlockLayer::scope_only(redlock.clone()).wait(HANG);
    let ask = async |handler| {
        let app = Router::new().route("/{id}", handler).layer(layer.clone());
        send(app, Request::post("/7")).await
    };

    for (pair, handler) in shared {
        assert_eq!(ask(handler).await.status(), StatusCode::OK, "{pair}");
    }

    for (pair, handler) in refused {
        let response = ask(handler).await;
        assert_eq!(response.status(), StatusCode::INTERNAL_SERVER_ERROR, "{pair}");
        let problem = problem(response).await;
        assert!(problem["detail"].as_str().unwrap().contains("in two ways"), "{pair}: {problem}");
    }

    assert!(redlock.held().is_empty());
}
