//! A stop that arrives twice, as under `timeout`, and a signal that is repeated on purpose.
#![cfg(target_os = "linux")]

use std::time::Duration;

use axum::Router;
use redlock_core::Redlock;
use redlock_tests::{Log, own_process};
use rustix::process::Signal;
use tokio::time::{Instant, advance, sleep};
use tower_redlock::{serve, stop_signal};
use tracing::Level;

use super::virtual_time::{MOMENT, SECOND, Service, listener, raise, signal_and_wait};

#[tokio::test(start_paused = true)]
async fn a_payment_finishes_after_several_signals_within_two_seconds() {
    own_process!();
    for (signals, apart) in [
        (&[Signal::TERM; 2][..], MOMENT),
        (&[Signal::INT; 2], 19 * MOMENT),
        (&[Signal::INT, Signal::TERM], Duration::ZERO),
        (&[Signal::TERM; 5], MOMENT),
    ] {
        let log = Log::listen(Level::INFO);
        let service = Service::start(Duration::MAX).await;

        for signal in signals {
            signal_and_wait(*signal, apart).await;
        }
        sleep(55 * SECOND).await;

        service.finishes_the_payment().await;
        assert_eq!(log.lines("to stop them at once").len(), 1, "{}", log.text());
    }
}

#[tokio::test(start_paused = true)]
async fn a_single_signal_does_not_limit_the_wait() {
    own_process!();
    let service = Service::start(Duration::MAX).await;

    signal_and_wait(Signal::TERM, 120 * SECOND).await;

    service.finishes_the_payment().await;
}

#[tokio::test(start_paused = true)]
async fn a_duplicate_signal_limits_the_wait_to_a_minute_or_a_shorter_grace() {
    own_process!();
    for (grace, seconds) in [(Duration::MAX, 60), (90 * SECOND, 60), (30 * SECOND, 30), (SECOND, 1)]
    {
        let service = Service::start(grace).await;
        let began = Instant::now();

        signal_and_wait(Signal::TERM, MOMENT).await;
        signal_and_wait(Signal::TERM, MOMENT).await;
        service.stops_the_payment().await;

        assert_eq!(began.elapsed().as_secs(), seconds, "{grace:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_signal_more_than_two_seconds_after_the_first_stops_the_handlers_at_once() {
    own_process!();
    for early_signals in [1, 2, 7] {
        let log = Log::listen(Level::WARN);
        let service = Service::start(Duration::MAX).await;
        let began = Instant::now();

        for _ in 0..early_signals {
            signal_and_wait(Signal::INT, 21 * MOMENT / early_signals).await;
        }
        assert_eq!(service.redlock.held().len(), 1, "{early_signals}");
        signal_and_wait(Signal::INT, MOMENT).await;
        service.stops_the_payment().await;

        assert_eq!(began.elapsed().as_secs(), 2, "{early_signals}");
        assert_eq!(log.lines("asked to stop again; stopping").len(), 1, "{}", log.text());
    }
}

#[tokio::test(start_paused = true)]
async fn a_duplicate_signal_that_a_blocked_runtime_sees_late_stops_no_payment() {
    own_process!();
    let service = Service::start(Duration::MAX).await;

    signal_and_wait(Signal::TERM, MOMENT).await;
    raise(Signal::TERM);
    raise(Signal::INT);
    advance(3 * SECOND).await;
    sleep(SECOND).await;

    service.finishes_the_payment().await;
}

#[tokio::test(start_paused = true)]
async fn a_server_with_its_own_signal_ignores_further_signals() {
    own_process!();
    let service = with_own_signal().await;

    for pause in [MOMENT, 3 * SECOND, 120 * SECOND] {
        signal_and_wait(Signal::TERM, pause).await;
    }

    service.finishes_the_payment().await;
}

#[tokio::test(start_paused = true)]
async fn a_duplicate_signal_gives_all_servers_of_a_redlock_one_minute() {
    own_process!();
    for has_own_signal in [false, true] {
        let api = if has_own_signal {
            with_own_signal().await
        } else {
            Service::start(Duration::MAX).await
        };
        let metrics = serve(listener().await, Router::new(), api.redlock.clone());
        let metrics = tokio::spawn(metrics.into_future());
        sleep(MOMENT).await;
        let began = Instant::now();

        signal_and_wait(Signal::TERM, MOMENT).await;
        signal_and_wait(Signal::TERM, 59 * SECOND).await;
        assert!(!metrics.is_finished(), "`main` may return with this server");
        api.stops_the_payment().await;
        metrics.await.unwrap().unwrap();

        assert_eq!(began.elapsed().as_secs(), 60, "{has_own_signal}");
    }
}

async fn with_own_signal() -> Service {
    let redlock = Redlock::in_memory();
    let server = serve(listener().await, Router::new(), redlock.clone());
    let server = server.with_graceful_shutdown(stop_signal().unwrap());
    Service::with_server(redlock, tokio::spawn(server.into_future())).await
}
