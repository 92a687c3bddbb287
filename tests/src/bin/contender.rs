//! A process that competes for locks, or does something else that a test needs a process for.
//!
//! - `sound` and `broken` take a directory, a number of seconds, and the URLs of the servers. Both
//!   record their holds in `history` in the directory, increment a ledger for each key, and print
//!   the number of increments. `broken` uses a single random server for each lock, which the
//!   checker must detect.
//! - `fleet` starts three servers, prints their process ids, and waits to be killed.
//! - `environment` acquires twenty locks on the servers that the environment names, and leaves
//!   them.
//! - `stopped` acquires a lock, and then blocks its only thread until it reads a line.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::env::args;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::id;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use redlock_core::config::Safety;
use redlock_core::{Config, LockError, Redlock};
use redlock_tests::{Fleet, HANG, History, Ledger, Stamp, lock_server, provision};
use tokio::runtime::{self, Runtime};
use tokio::task::spawn_blocking;

const TASKS: usize = 64;
const KEYS: usize = 8;

/// A process with fewer locks than this continues for up to `MORE_TIME`, because the machine may be
/// slow.
const ENOUGH: u64 = 100;
const MORE_TIME: Duration = Duration::from_secs(60);

#[tokio::main]
async fn main() {
    let args: Vec<String> = args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    match args.as_slice() {
        ["fleet"] => hold_a_fleet().await,
        ["environment"] => lock_on_servers_from_the_environment().await,
        ["stopped", urls @ ..] => {
            let urls: Vec<String> = urls.iter().map(|url| (*url).to_owned()).collect();
            spawn_blocking(move || current_thread().block_on(lock_and_block(&urls))).await.unwrap();
        }
        ["sound", directory, seconds, urls @ ..] => {
            contend(vec![redlock(urls)], Path::new(directory), seconds.parse().unwrap()).await;
        }
        ["broken", directory, seconds, urls @ ..] => {
            let current_thread = urls.iter().map(|url| redlock(&[url])).collect();
            contend(current_thread, Path::new(directory), seconds.parse().unwrap()).await;
        }
        _ => panic!("usage: contender sound|broken DIRECTORY SECONDS URL… | fleet | environment"),
    }
}

async fn hold_a_fleet() {
    let fleet = Fleet::start(3).await;
    for server in fleet.iter() {
        println!("{}", server.pid());
    }
    std::future::pending::<()>().await;
}

async fn lock_on_servers_from_the_environment() {
    let deadline = Duration::from_secs(2);
    let config = Config::from_env().and_then(|config| config.server_deadline(deadline).build());
    let config = match config {
        Ok(config) => config,
        Err(error) => return println!("{} / {error}", error.field()),
    };
    let redlock = Redlock::new(config);
    provision(&redlock).await;
    for order in 0..20 {
        let lock = redlock.lock(format!("order:{order}")).wait(HANG);
        println!("{:?}", lock.await.unwrap().into_token());
    }
    redlock.shutdown(HANG).await;
    println!("locked");
}

/// A runtime that runs on the thread of the caller only.
fn current_thread() -> Runtime {
    runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

async fn lock_and_block(urls: &[String]) {
    let config =
        Config::servers(urls.iter().map(lock_server)).key_prefix("").ttl(Duration::from_secs(2));
    let redlock = Redlock::new(config.server_deadline(Duration::from_millis(900)).build().unwrap());
    provision(&redlock).await;
    let guard = redlock.lock("order").await.unwrap();
    let mut lost = pin!(guard.lost());
    let mut poll = || lost.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    assert!(poll().is_pending());
    println!("held, lost: not yet");
    // Blocks the only thread, on which the lock, its renewer and its timers run.
    std::io::stdin().read_line(&mut String::new()).unwrap();
    match poll() {
        Poll::Ready(reason) => println!("lost: {reason:?}, remaining: {:?}", guard.remaining()),
        Poll::Pending => println!("lost: not yet, remaining: {:?}", guard.remaining()),
    }
}

fn redlock(urls: &[&str]) -> Redlock {
    let config = Config::servers(urls.iter().map(lock_server))
        .key_prefix("")
        .safety(Safety::Plain)
        .server_deadline(Duration::from_secs(2))
        .retry_interval(Duration::from_millis(2), Duration::from_millis(30));
    Redlock::new(config.build().unwrap())
}

/// Tasks compete for all locks until the time is up.
async fn contend(redlocks: Vec<Redlock>, directory: &Path, seconds: u64) {
    let end = Instant::now() + Duration::from_secs(seconds);
    let history = Arc::new(History::to_file(&directory.join("history")).unwrap());
    let redlocks: Arc<[Redlock]> = redlocks.into();
    let counted = Arc::new(AtomicU64::new(0));
    let tasks: Vec<_> = (0..TASKS)
        .map(|task| {
            let contender = Contender {
                name: format!("{}/{task}", id()),
                redlocks: Arc::clone(&redlocks),
                history: Arc::clone(&history),
                directory: directory.into(),
                counted: Arc::clone(&counted),
            };
            tokio::spawn(contender.run(end))
        })
        .collect();
    for task in tasks {
        task.await.unwrap();
    }
    for redlock in &*redlocks {
        assert_eq!(redlock.shutdown(HANG).await.unreleased, 0);
    }
    println!("{}", counted.load(Ordering::Relaxed));
}

struct Contender {
    name: String,
    redlocks: Arc<[Redlock]>,
    history: Arc<History>,
    directory: PathBuf,
    /// The increments of all tasks of the process.
    counted: Arc<AtomicU64>,
}

impl Contender {
    async fn run(self, end: Instant) {
        while Instant::now() < end || self.has_more_time(end) {
            let redlock = &self.redlocks[fastrand::usize(..self.redlocks.len())];
            if let Err(error) = self.lock_once(redlock, fastrand::usize(..KEYS)).await
                && !error.is_contended()
            {
                // Some tests pause servers for a moment.
                eprintln!("{}: {error}", self.name);
            }
        }
    }

    fn has_more_time(&self, end: Instant) -> bool {
        self.counted.load(Ordering::Relaxed) < ENOUGH && Instant::now() < end + MORE_TIME
    }

    async fn lock_once(&self, redlock: &Redlock, key: usize) -> Result<(), LockError> {
        let name = format!("key-{key}");
        let ledger = Ledger::file(&self.directory.join(&name)).unwrap();
        let guard = redlock.lock(&name).wait(Duration::from_secs(1)).await?;
        self.history.acquired(&name, &self.name, Stamp::of(guard.valid_until()));
        ledger.increment().await;
        self.counted.fetch_add(1, Ordering::Relaxed);
        self.history.released(&name, &self.name);
        // Every other lock is released in the background.
        if fastrand::bool() {
            guard.release().await;
        }
        Ok(())
    }
}
