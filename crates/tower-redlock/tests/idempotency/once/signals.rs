//! Which calls `serve` finishes when its process is asked to stop.

use std::io;
use std::pin::Pin;
use std::time::Duration;

use axum::Router;
use axum::routing::post;
use futures_util::future::join_all;
use http::Request;
use redlock_core::{Config, Redlock};
use redlock_tests::{HANG, eventually, own_process};
use rustix::process::{Signal, getpid, kill_process};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{pause, resume, sleep, timeout};
use tower_redlock::once::{ErrorKind, Once};
use tower_redlock::records::RecordStore;
use tower_redlock::stop_signal;

use super::{Provider, SECOND, in_memory, invoices};
use crate::Store;
use crate::support::{Client, Gate};

type Server = JoinHandle<io::Result<()>>;

type Stop = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Returns after the server has answered, so it listens to signals by then.
async fn start(redlock: impl Into<Redlock>, stop: Option<Stop>) -> Server {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = tower_redlock::serve(listener, Router::new(), redlock);
    let server = match stop {
        Some(stop) => tokio::spawn(server.with_graceful_shutdown(stop).into_future()),
        None => tokio::spawn(server.into_future()),
    };
    assert_eq!(Client::connect(address).await.send(Request::get("/"), "").await.status(), 404);
    server
}

/// Starts a server that stops when the returned sender is dropped.
async fn start_with_own_stop(redlock: Redlock) -> (Server, oneshot::Sender<()>) {
    let (stop, stopped) = oneshot::channel();
    let stopped = Box::pin(async { stopped.await.unwrap_or_default() });
    (start(redlock, Some(stopped)).await, stop)
}

async fn ended(server: Server) {
    timeout(HANG, server).await.expect("the server ends").unwrap().unwrap();
}

fn terminate() {
    kill_process(getpid(), Signal::TERM).unwrap();
}

async fn is_stopping(once: &Once) -> bool {
    let probe = once.run("probe", (), async |_| Ok(())).await;
    probe.is_err_and(|error| error.kind() == ErrorKind::Stopping)
}

/// Sends SIGTERM in the middle of a charge whose `Once` has its own `Redlock`.
async fn assert_finished(stop: Option<Stop>) {
    let config = Config::memory().build().unwrap();
    let store = Store::default();
    let invoices = invoices(&Redlock::new(config.clone()), &store);
    let provider = Provider::default();
    let server = start(config, stop).await;
    let main = async {
        provider.gate.entered().await;
        terminate();
        let has_reacted = async || server.is_finished() || is_stopping(&invoices).await;
        Box::pin(eventually(HANG, "the signal has arrived", has_reacted)).await;
        assert!(!server.is_finished(), "the server waits for the call");
        provider.gate.open();
        ended(server).await;
        store.unfinished(9).await.unwrap()
    };

    let worker = invoices.run(1, 500, |_| provider.charge_slowly());
    let (charged, unfinished_at_exit) = tokio::join!(worker, Box::pin(main));

    assert_eq!(charged.unwrap(), 1);
    assert_eq!(unfinished_at_exit, []);
}

#[tokio::test]
async fn serve_with_a_config_finishes_the_call_of_another_redlock_after_sigterm() {
    own_process!();
    assert_finished(None).await;
}

#[tokio::test]
async fn serve_with_stop_signal_finishes_the_call_of_another_redlock_after_sigterm() {
    own_process!();
    assert_finished(Some(Box::pin(stop_signal().unwrap()))).await;
}

#[tokio::test]
async fn a_server_that_its_own_future_stops_leaves_the_calls_of_other_redlocks_alone() {
    own_process!();
    let (unrelated, _) = in_memory();
    let (server, stop) = start_with_own_stop(Redlock::in_memory()).await;

    let outlives_the_server = unrelated.run(1, 500, async |_| {
        drop(stop);
        ended(server).await;
        Ok(())
    });

    outlives_the_server.await.unwrap();
    assert!(!is_stopping(&unrelated).await);
}

#[tokio::test]
async fn sigterm_leaves_the_calls_of_a_server_that_keeps_running_alone() {
    own_process!();
    let redlock = Redlock::in_memory();
    let invoices = invoices(&redlock, &Store::default());
    let (running, stop) = start_with_own_stop(redlock).await;
    let stopping = start(Redlock::in_memory(), None).await;

    terminate();
    ended(stopping).await;
    assert!(!is_stopping(&invoices).await);

    drop(stop);
    ended(running).await;
    assert!(is_stopping(&invoices).await);
}

#[tokio::test]
async fn an_idle_server_does_not_refuse_the_calls_that_the_handlers_of_another_server_make() {
    own_process!();
    let (invoices, _) = in_memory();
    let before_call = Gate::default();
    let handler = {
        let before_call = before_call.clone();
        async move || {
            before_call.pass().await;
            is_stopping(&invoices).await.to_string()
        }
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let app = Router::new().route("/", post(handler));
    let api = tokio::spawn(tower_redlock::serve(listener, app, Redlock::in_memory()).into_future());
    let metrics = start(Redlock::in_memory(), None).await;
    let shut_down = async {
        before_call.entered().await;
        terminate();
        let is_closed = async || TcpStream::connect(address).await.is_err();
        eventually(HANG, "the listener is closed", is_closed).await;
        // In paused time, the sleep ends only when the idle server has got as far as it can.
        pause();
        sleep(SECOND).await;
        resume();
        before_call.open();
    };

    let request = async { Client::connect(address).await.send(Request::post("/"), "").await };
    let (is_refused, ()) = tokio::join!(request, shut_down);

    assert_eq!(is_refused.body(), "false");
    ended(api).await;
    ended(metrics).await;
}

#[tokio::test]
async fn a_server_that_never_stops_does_not_keep_another_from_finishing_the_calls() {
    own_process!();
    let (invoices, _) = in_memory();
    let (_running, _stop) = start_with_own_stop(Redlock::in_memory()).await;
    let stopping = start(Redlock::in_memory(), None).await;

    terminate();
    // Skip the time for which the stopping server waits for the other one.
    pause();
    stopping.await.unwrap().unwrap();

    assert!(is_stopping(&invoices).await);
}

#[tokio::test]
async fn busy_workers_that_ignore_stopping_do_not_keep_serve_from_returning() {
    own_process!();
    let (invoices, store) = in_memory();
    let server = start(Redlock::in_memory(), None).await;
    let worker = async |number: u64| {
        for message in 0..u64::MAX {
            let call = invoices.run(format!("{number}-{message}"), (), async |_| {
                sleep(Duration::from_millis(5 + number)).await;
                Ok(())
            });
            drop(call.await);
        }
    };
    let main = async {
        terminate();
        ended(server).await;
    };

    tokio::select! {
        biased;
        _ = join_all((0..4).map(worker)) => panic!("the workers never end"),
        () = main => {}
    }

    assert_eq!(store.unfinished(9).await.unwrap(), []);
}
