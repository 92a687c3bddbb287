//! A shutdown under a subscriber that panics at each event, as `tracing_subscriber::fmt()` does if
//! neither its log nor standard error can be written.
#![cfg(target_os = "linux")]

use std::future::pending;
use std::io;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::routing::get;
use futures_util::stream;
use redlock_core::Redlock;
use redlock_tests::{HANG, own_process};
use rustix::process::Signal;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tower_redlock::serve;
use tracing::Level;
use tracing::subscriber::{DefaultGuard, set_default};

use super::virtual_time::{MOMENT, SECOND, Service, listener, raise, signal_and_wait};

fn break_the_log(level: Level) -> DefaultGuard {
    let writer = || -> io::Sink { panic!("the log can't be written") };
    set_default(tracing_subscriber::fmt().with_max_level(level).with_writer(writer).finish())
}

#[tokio::test(start_paused = true)]
async fn a_stopped_server_finishes_a_payment_although_the_log_panics() {
    own_process!();
    for signals in [1, 2] {
        let service = Service::start(Duration::MAX).await;
        let _log = break_the_log(Level::INFO);

        for _ in 0..signals {
            signal_and_wait(Signal::INT, MOMENT).await;
        }

        service.finishes_the_payment().await;
    }
}

#[tokio::test(start_paused = true)]
async fn each_end_of_the_wait_closes_the_locks_although_the_log_panics() {
    own_process!();
    let by_grace = (SECOND, MOMENT);
    let by_duplicate = (Duration::MAX, MOMENT);
    let by_later_signal = (Duration::MAX, 3 * SECOND);
    for (grace, apart) in [by_grace, by_duplicate, by_later_signal] {
        let service = Service::start(grace).await;
        let _log = break_the_log(Level::WARN);

        signal_and_wait(Signal::TERM, apart).await;
        signal_and_wait(Signal::TERM, MOMENT).await;

        service.stops_the_payment().await;
    }
}

#[tokio::test]
async fn a_server_that_cuts_a_response_off_closes_the_locks_although_the_log_panics() {
    own_process!();
    let redlock = Redlock::in_memory();
    let endless = async || Body::from_stream(stream::pending::<io::Result<String>>());
    let listener = listener().await;
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let server = serve(listener, Router::new().route("/", get(endless)), redlock.clone());
    let server = tokio::spawn(server.max_request_wait(Duration::ZERO).into_future());
    let request = b"GET / HTTP/1.1\r\nhost: localhost\r\naccept: text/event-stream\r\n\r\n";
    client.write_all(request).await.unwrap();
    client.read_u8().await.unwrap();
    let _log = break_the_log(Level::WARN);

    raise(Signal::TERM);

    timeout(HANG, server).await.expect("the server ends").unwrap().unwrap();
    assert!(redlock.lock("a").await.unwrap_err().is_closed());
}

#[tokio::test(start_paused = true)]
async fn finish_jobs_waits_for_a_job_although_the_log_panics() {
    own_process!();
    let redlock = Redlock::in_memory();
    let job = tokio::spawn(redlock.lock("job").min_hold(SECOND).run(|_| sleep(5 * SECOND)));
    sleep(MOMENT).await;
    let _log = break_the_log(Level::INFO);

    redlock.finish_jobs().await;
    redlock.shutdown(HANG).await;

    job.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_completes_although_the_log_panics() {
    own_process!();
    let redlock = Redlock::in_memory();
    let guard = redlock.lock("guard").await.unwrap();
    let _work = tokio::spawn(redlock.lock("work").run(|_| pending::<()>()));
    sleep(MOMENT).await;
    let _log = break_the_log(Level::TRACE);

    let closed = redlock.shutdown(HANG).await;

    assert!(guard.is_lost());
    assert_eq!(closed.left_to_expire, 2);
    assert_eq!(closed.unreleased, 0);
}

#[tokio::test(start_paused = true)]
async fn a_stopping_process_skips_a_scheduled_job_although_the_log_panics() {
    own_process!();
    let redlock = Redlock::in_memory();
    redlock.finish_jobs().await;
    let _log = break_the_log(Level::INFO);

    let skipped = redlock.lock("job").min_hold(SECOND).server_wait(HANG).await;

    assert!(skipped.unwrap_err().is_closed());
}
