//! Virtual time for tests on real servers, so that what depends on tokio's timers does not depend
//! on the machine.
//!
//! It needs a runtime with one thread. Leases and the `wait` of a request still follow the real
//! clock.

use std::sync::mpsc::channel;
use std::time::Duration;

use futures_util::future::join_all;
use redis::cmd;
use tokio::task::spawn_blocking;
use tokio::time::{advance, pause, resume};

use crate::{Fleet, HANG};

/// Runs `work` while tokio's time stands still. Panics after [`HANG`] of real time, as when `work`
/// waits for a timer.
pub async fn frozen<T>(work: impl IntoFuture<Output = T>) -> T {
    let (_running, ended) = channel::<()>();
    // While a blocking task runs, tokio does not skip to the next timer.
    let watchdog = spawn_blocking(move || ended.recv_timeout(HANG));
    pause();
    let output = tokio::select! {
        output = work => output,
        _ = watchdog => panic!("no end within {HANG:?} of real time"),
    };
    resume();
    output
}

/// Runs `work` in a time that advances by a millisecond whenever all servers have answered a few
/// times. To `work`, the servers are fast however busy the machine is. All of them must run.
pub async fn in_step_with<T>(fleet: &Fleet, work: impl IntoFuture<Output = T>) -> T {
    in_steps_of(Duration::from_millis(1), fleet, work).await
}

/// Like [`in_step_with`], but in steps of ten milliseconds, so that seconds pass quickly.
pub async fn in_long_steps_with<T>(fleet: &Fleet, work: impl IntoFuture<Output = T>) -> T {
    in_steps_of(Duration::from_millis(10), fleet, work).await
}

async fn in_steps_of<T>(step: Duration, fleet: &Fleet, work: impl IntoFuture<Output = T>) -> T {
    const ROUND_TRIPS: usize = 3;
    let ticks = async {
        let ping = cmd("PING");
        loop {
            for _ in 0..ROUND_TRIPS {
                let answers = join_all(fleet.iter().map(|server| server.try_ask::<String>(&ping)));
                assert!(answers.await.iter().all(Result::is_ok), "a server does not answer");
            }
            advance(step).await;
        }
    };
    frozen(async {
        tokio::select! {
            output = work => output,
            never = ticks => never,
        }
    })
    .await
}
