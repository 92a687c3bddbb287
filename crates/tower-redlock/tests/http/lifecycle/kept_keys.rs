//! A handler that is stopped halfway keeps its keys for one TTL, for its last statement.

use std::convert::Infallible;
use std::future::pending;
use std::panic::resume_unwind;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes, to_bytes};
use axum::routing::{MethodRouter, post};
use futures_util::stream;
use http::request::Parts;
use http::{Request, StatusCode};
use redlock_core::Redlock;
use redlock_core::testing::Cluster;
use redlock_tests::{Fleet, HANG};
use tokio::runtime::Builder;
use tokio::time::{Instant, sleep, timeout};
use tower_redlock::layer::{Disconnect, Hold};
use tower_redlock::{LockScope, RedlockLayer};

use crate::is_held;
use crate::support::{Gate, redlock_on, send};

const SECOND: Duration = Duration::from_secs(1);

/// The default of the configuration.
const TTL: Duration = Duration::from_secs(10);

fn lock(redlock: &Redlock, key: &'static str) -> RedlockLayer {
    RedlockLayer::new(redlock.clone(), move |_: &Parts| key)
}

async fn call(route: MethodRouter) -> StatusCode {
    send(Router::new().route("/", route), Request::post("/")).await.status()
}

/// Checks that the server has these keys for one TTL from now on, and no longer.
async fn assert_kept(cluster: &Cluster, keys: &[&str]) {
    sleep(TTL - SECOND / 10).await;
    for key in keys {
        assert!(cluster.server(0).holder(*key).is_some(), "{key} is kept");
    }

    sleep(SECOND / 5).await;
    assert_eq!(cluster.server(0).holders(), []);
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_reaches_its_limit_keeps_the_keys_of_all_layers() {
    let cluster = Cluster::new(1);
    let redlock = cluster.redlock();
    let handler = async |scope: LockScope| {
        scope.lock("own").await.unwrap();
        pending::<()>().await;
    };
    let outer = || lock(&redlock, "outer");
    let inner = || lock(&redlock, "inner");

    // The rest of the key's TTL at the stop depends on the limit.
    for limit in [SECOND, 9 * SECOND, 25 * SECOND] {
        for layers in [
            (outer(), inner().max_hold(limit).unwrap()),
            (outer(), inner().finish_within(limit).unwrap()),
            (outer().max_hold(limit).unwrap(), inner()),
            (outer().max_hold(limit).unwrap(), inner().on_disconnect(Disconnect::Detach)),
            (outer().max_hold(limit).unwrap(), inner().on_disconnect(Disconnect::Cancel)),
        ] {
            let status = call(post(handler).layer(layers)).await;

            assert_eq!(status, StatusCode::INTERNAL_SERVER_ERROR);
            assert_kept(&cluster, &["outer", "inner", "own"]).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_outlives_its_client_by_30_seconds_keeps_its_key() {
    let cluster = Cluster::new(1);
    let gate = Gate::default();
    let route = post(gate.handler()).layer(lock(&cluster.redlock(), "order"));

    timeout(SECOND, call(route)).await.unwrap_err();
    gate.dropped().await;

    assert_kept(&cluster, &["order"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_loses_one_lock_keeps_the_other_and_leaves_the_new_holder_alone() {
    let cluster = Cluster::new(1);
    let redlock = cluster.redlock();
    let gate = Gate::default();
    let layer = RedlockLayer::new(redlock, |_: &Parts| ["from", "to"]);
    let request = tokio::spawn(call(post(gate.handler()).layer(layer)));
    gate.entered().await;

    let other = cluster.redlock();
    other.unlock("from", &cluster.server(0).holder("from").unwrap()).await.unwrap();
    let successor = other.lock("from").await.unwrap();
    assert_eq!(request.await.unwrap(), StatusCode::INTERNAL_SERVER_ERROR);
    assert_eq!(cluster.server(0).holder("from").as_ref(), Some(successor.token()));

    successor.release().await;
    assert_kept(&cluster, &["to"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_response_body_that_reaches_its_limit_keeps_its_key() {
    let cluster = Cluster::new(1);
    let export = async || Body::from_stream(stream::pending::<Result<Bytes, Infallible>>());
    let layer = lock(&cluster.redlock(), "export").hold(Hold::Body).max_hold(5 * SECOND).unwrap();
    let app = Router::new().route("/", post(export).layer(layer));

    let response = send(app, Request::post("/")).await;
    to_bytes(response.into_body(), 100).await.unwrap_err();

    assert_kept(&cluster, &["export"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_stopped_writer_keeps_readers_out_for_the_ttl_of_its_layer() {
    let redlock = Cluster::new(1).redlock();
    let layer = lock(&redlock, "catalog").write().ttl(3 * SECOND).unwrap();
    call(post(pending::<()>).layer(layer.max_hold(5 * SECOND).unwrap())).await;

    let cancelled = Instant::now();
    let _reader = redlock.lock("catalog").read().wait(HANG).await.unwrap();

    assert_eq!(cancelled.elapsed().as_secs(), 3);
}

#[test]
fn a_handler_that_the_end_of_the_runtime_stops_keeps_its_key() {
    let runtime = || Builder::new_current_thread().enable_all().build().unwrap();
    let observer = runtime();
    let fleet = observer.block_on(Fleet::start(1));

    for (key, policy) in [("default", Disconnect::default()), ("detached", Disconnect::Detach)] {
        runtime().block_on(async {
            let gate = Gate::default();
            let layer = lock(&redlock_on(&fleet), key).ttl(3 * TTL).unwrap();
            tokio::spawn(call(post(gate.handler()).layer(layer.on_disconnect(policy))));
            gate.entered().await;
        });

        assert!(observer.block_on(async { is_held(&redlock_on(&fleet), key).await }), "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_panic_and_a_cancelled_handler_free_their_keys_at_once() {
    async fn panics() {
        sleep(2 * SECOND).await;
        resume_unwind(Box::new("on purpose"));
    }

    let cluster = Cluster::new(1);
    let order = || lock(&cluster.redlock(), "order");
    let cancelled = post(pending::<()>).layer(order().on_disconnect(Disconnect::Cancel));

    for (route, patience) in [
        (post(panics).layer(order()), 3 * SECOND),
        (post(panics).layer(order()), SECOND),
        (cancelled, SECOND),
    ] {
        let _panic_or_timeout = tokio::spawn(timeout(patience, call(route))).await;
        sleep(2 * SECOND).await;

        assert_eq!(cluster.server(0).holders(), []);
    }
}
