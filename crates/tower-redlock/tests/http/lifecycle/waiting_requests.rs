//! Whether a request waits for its lock after an outage and during a shutdown. Times are virtual.

use std::future::pending;
use std::io;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::middleware::map_request;
use axum::routing::post;
use axum::serve::Listener;
use http::request::Parts;
use redlock_core::Redlock;
use redlock_core::testing::Cluster;
use redlock_tests::own_process;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::time::{Instant, sleep};
use tower_redlock::RedlockLayer;
use tower_redlock::layer::OnUnavailable;

use crate::support::{Gate, send};

const SECOND: Duration = Duration::from_secs(1);
const WAIT: Duration = Duration::from_secs(15);

#[tokio::test(start_paused = true)]
async fn the_first_request_after_an_outage_waits_for_a_locked_key() {
    for policy in [OnUnavailable::RunUnlocked, OnUnavailable::ThisProcessOnly] {
        let cluster = Cluster::new(1);
        let layer = RedlockLayer::new(cluster.redlock(), |_: &Parts| "k").wait(WAIT);
        let app = Router::new().route("/", post(async || ())).layer(layer.on_unavailable(policy));
        let request = async || {
            let response = send(app.clone(), Request::post("/")).await;
            (response.status().as_u16(), response.headers().contains_key(OnUnavailable::HEADER))
        };
        assert_eq!(request().await, (200, false));
        cluster.server(0).pause();
        assert_eq!(request().await, (200, true));
        cluster.server(0).resume();
        sleep(60 * SECOND).await;

        let other = cluster.redlock();
        let guard = other.lock("k").await.unwrap();
        let began = Instant::now();
        let releases = async {
            sleep(SECOND).await;
            guard.release().await;
        };
        let waits = async { (request().await, began.elapsed() >= SECOND) };
        assert_eq!(tokio::join!(waits, releases).0, ((200, false), true), "{policy:?}");
    }
}

/// A listener with one connection in memory, because virtual time does not wait for sockets.
struct OneConnection(Option<DuplexStream>);

impl Listener for OneConnection {
    type Io = DuplexStream;
    type Addr = ();

    async fn accept(&mut self) -> (DuplexStream, ()) {
        let Some(connection) = self.0.take() else { return pending().await };
        (connection, ())
    }

    fn local_addr(&self) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_reaches_its_lock_during_a_shutdown_gets_it_at_once_or_a_503() {
    own_process!();
    // The number of permits, the number of holders, and the status.
    for (permits, holders, status) in
        [(None, 0, 200), (None, 1, 503), (Some(2), 1, 200), (Some(2), 2, 503)]
    {
        let redlock = Redlock::in_memory();
        let gate = Gate::default();
        let mut layer = RedlockLayer::new(redlock.clone(), |_: &Parts| "k").wait(WAIT);
        if let Some(permits) = permits {
            layer = layer.permits(permits).unwrap();
        }
        let app = Router::new().route("/", post(async || ())).route("/hold", post(gate.handler()));
        let app = app.layer(layer);
        for _ in 0..holders {
            tokio::spawn(send(app.clone(), Request::post("/hold")));
            gate.entered().await;
        }
        let app = app.layer(map_request(async |request: Request| {
            sleep(2 * SECOND).await;
            request
        }));
        let (mut client, connection) = duplex(4096);
        let server = tower_redlock::serve(OneConnection(Some(connection)), app, redlock);

        let server = tokio::spawn(server.with_graceful_shutdown(sleep(SECOND)).into_future());

        let began = Instant::now();
        let mut response = String::new();
        client.write_all(b"POST / HTTP/1.1\r\nhost: localhost\r\n\r\n").await.unwrap();
        client.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{permits:?}: {response}");
        assert_eq!(began.elapsed().as_secs(), 2, "{permits:?}, {holders} holders");
        gate.open();
        server.await.unwrap().unwrap();
    }
}
