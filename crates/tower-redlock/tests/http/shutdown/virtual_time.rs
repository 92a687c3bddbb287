//! A service that gets real signals while the clock of its runtime is paused.
#![cfg(target_os = "linux")]

use std::time::Duration;
use std::{fs, io};

use axum::Router;
use axum::routing::post;
use http::{Request, StatusCode};
use redlock_core::Redlock;
use redlock_tests::HANG;
use rustix::process::{Pid, Signal, kill_process};
use tokio::net::TcpListener;
use tokio::task::{JoinHandle, yield_now};
use tokio::time::{sleep, timeout};
use tower_redlock::{RedlockLayer, key, serve};

use crate::support::{Gate, send};

pub(super) const MOMENT: Duration = Duration::from_millis(100);
pub(super) const SECOND: Duration = Duration::from_secs(1);

/// A server, and a locked payment that waits at the gate. The payment has no connection, because a
/// paused clock jumps ahead while the runtime waits for the network.
pub(super) struct Service {
    pub(super) redlock: Redlock,
    gate: Gate,
    payment: JoinHandle<StatusCode>,
    server: JoinHandle<io::Result<()>>,
}

impl Service {
    pub(super) async fn start(grace: Duration) -> Self {
        let redlock = Redlock::in_memory();
        let server = serve(listener().await, Router::new(), redlock.clone()).grace(grace);
        Self::with_server(redlock, tokio::spawn(server.into_future())).await
    }

    pub(super) async fn with_server(redlock: Redlock, server: JoinHandle<io::Result<()>>) -> Self {
        let gate = Gate::default();
        let lock = RedlockLayer::new(redlock.clone(), key::path());
        let app = Router::new().route("/pay", post(gate.handler()).layer(lock));
        let payment = tokio::spawn(async { send(app, Request::post("/pay")).await.status() });
        gate.entered().await;
        Self { redlock, gate, payment, server }
    }

    /// Lets the payment continue, and checks that it succeeds.
    pub(super) async fn finishes_the_payment(mut self) {
        assert!(!self.server.is_finished(), "the server waits for the payment");
        self.gate.open();
        assert_eq!((&mut self.payment).await.unwrap(), StatusCode::OK);
        self.ended().await;
    }

    /// Checks that the server stops the payment.
    pub(super) async fn stops_the_payment(self) {
        self.gate.dropped().await;
        self.ended().await;
    }

    async fn ended(self) {
        timeout(HANG, self.server).await.expect("the server ends").unwrap().unwrap();
        assert!(self.redlock.lock("a").await.unwrap_err().is_closed());
    }
}

pub(super) async fn listener() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").await.unwrap()
}

/// Sends a signal to the id of this thread, so that the signal has arrived when the call returns.
pub(super) fn raise(signal: Signal) {
    let thread = fs::read_link("/proc/thread-self").unwrap();
    let id = thread.file_name().unwrap().to_str().unwrap().parse().unwrap();
    kill_process(Pid::from_raw(id).unwrap(), signal).unwrap();
}

/// Sends a signal, and lets the runtime see it before `time` passes.
pub(super) async fn signal_and_wait(signal: Signal, time: Duration) {
    raise(signal);
    yield_now().await;
    sleep(time).await;
}
