//! A job that many machines want to run, and only one at a time.
//!
//! Set `REDLOCK_SERVERS=redis://127.0.0.1:7001,redis://127.0.0.1:7002,redis://127.0.0.1:7003` and
//! `REDLOCK_KEY_PREFIX=locks:`, and
//! run `cargo run -p redlock-core --example worker` in several terminals. If one is stopped or
//! killed, another one takes over. On new servers, the job starts after a quarantine of 30 seconds.
//!
//! A lock does not keep finished work from running again. For a queue message or a job that must run
//! only once, see `examples/worker` in the repository.

use std::error::Error;
use std::time::Duration;
use std::{env, io};

use redlock_core::{Config, ErrorKind, Lease, Redlock};
use tokio::signal::ctrl_c;
#[cfg(unix)]
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let redlock = match env::var_os("REDLOCK_SERVERS") {
        Some(_) => Redlock::connect(Config::from_env()?.build()?).await?,
        None => Redlock::in_memory(),
    };
    // The task listens from now on, so a signal during a job is not lost.
    let mut stop = tokio::spawn(stop_signal());
    loop {
        // Check the signal only between two jobs. A cancelled job would keep its key for one TTL,
        // and the other machines would have to wait that long.
        run_job(&redlock).await;
        tokio::select! {
            stopped = &mut stop => break stopped??,
            () = sleep(Duration::from_secs(1)) => {}
        }
    }
    redlock.shutdown(Duration::from_secs(2)).await;
    Ok(())
}

/// Waits for SIGTERM, with which systemd and containers stop a process, or for ctrl-c.
async fn stop_signal() -> io::Result<()> {
    #[cfg(unix)]
    let mut terminate = signal(SignalKind::terminate())?;
    #[cfg(unix)]
    let terminated = terminate.recv();
    #[cfg(not(unix))]
    let terminated = std::future::pending::<()>();
    tokio::select! {
        _ = terminated => Ok(()),
        interrupted = ctrl_c() => interrupted,
    }
}

async fn run_job(redlock: &Redlock) {
    // The lock is renewed while the job runs. If it is lost, the job is cancelled.
    // Without `max_hold`, a report that hangs would stop the job on all machines.
    let job = redlock.lock("nightly-report").max_hold(Duration::from_secs(60));
    match job.run(report).await {
        Ok(pages) => println!("{pages} pages written"),
        Err(error) if error.kind() == ErrorKind::Contended => {
            println!("{} runs the job", error.holder().unwrap_or("another process"));
        }
        Err(error) => println!("no lock: {error}"),
    }
}

async fn report(lease: Lease) -> u32 {
    for page in 1..=5 {
        println!("page {page}, the lock is valid for {:.1?}", lease.remaining());
        sleep(Duration::from_secs(1)).await;
    }
    5
}
