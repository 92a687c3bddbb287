//! `exit_with_lock RUNTIME END SAFETY URL...`
//!
//! A program whose `main` returns immediately after it dropped a lock. The tests in
//! `tests/library/release_at_exit.rs` then check the keys on the servers. It prints how many
//! milliseconds its end took.

use std::env;
use std::error::Error;
use std::io::{self, Write};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use redlock_core::{Config, Guard, Redlock, Safety};
use redlock_tests::{HANG, provision};

/// The moment at which `main` had only its return left.
static EXIT_BEGAN: OnceLock<Instant> = OnceLock::new();

/// Prints the time since [`EXIT_BEGAN`] when it is dropped, also after a panic.
struct PrintExitTime;

impl Drop for PrintExitTime {
    fn drop(&mut self) {
        let took = EXIT_BEGAN.get().map(Instant::elapsed).unwrap_or_default();
        // A test that does not need the time has closed the pipe.
        let _printed = writeln!(io::stdout(), "{}", took.as_millis());
    }
}

fn begin_exit() {
    EXIT_BEGAN.get_or_init(Instant::now);
}

fn main() -> Result<(), Box<dyn Error>> {
    let _prints = PrintExitTime;
    let flavor = env::args().nth(1);
    match flavor.as_deref() {
        Some("multi_thread" | "own_thread") => multi_thread(),
        Some("current_thread") => current_thread(),
        _ => after_the_runtime(),
    }
}

#[tokio::main]
async fn multi_thread() -> Result<(), Box<dyn Error>> {
    leave().await
}

#[tokio::main(flavor = "current_thread")]
async fn current_thread() -> Result<(), Box<dyn Error>> {
    leave().await
}

/// Drops the guard after the runtime has ended.
fn after_the_runtime() -> Result<(), Box<dyn Error>> {
    let runtime = tokio::runtime::Runtime::new()?;
    let locked = runtime.block_on(lock())?;
    if env::args().nth(2).as_deref() == Some("min_hold") {
        let other = locked.0.lock("other").min_hold(Duration::from_secs(300));
        let other = runtime.block_on(other.wait(HANG).into_future())?;
        drop(runtime);
        // Its release is put off, so the lock service keeps it.
        drop(other);
    } else {
        drop(runtime);
    }
    begin_exit();
    drop(locked);
    Ok(())
}

async fn leave() -> Result<(), Box<dyn Error>> {
    let (_redlock, guard) = lock().await?;
    match env::args().nth(2).as_deref() {
        Some("release") => {
            guard.release().await;
        }
        // The end of the runtime drops the task, and the guard with it.
        Some("task") => {
            let (held, is_held) = tokio::sync::oneshot::channel();
            tokio::spawn(async move {
                let _guard = guard;
                let _sent = held.send(());
                std::future::pending::<()>().await;
            });
            is_held.await?;
        }
        Some("panic") => {
            let _guard = guard;
            begin_exit();
            panic!("the program ends");
        }
        _ => drop(guard),
    }
    begin_exit();
    Ok(())
}

async fn lock() -> Result<(Redlock, Guard), Box<dyn Error>> {
    let safety = match env::args().nth(3).as_deref() {
        Some("guarded") => Safety::Guarded,
        _ => Safety::Plain,
    };
    let config = Config::servers(env::args().skip(4))
        .safety(safety)
        .ttl(Duration::from_secs(600))
        .max_ttl(Duration::from_secs(600))
        .own_thread(env::args().nth(1).is_some_and(|runtime| runtime.contains("own_thread")))
        .server_deadline(Duration::from_secs(20));
    let redlock = Redlock::new(config.build()?);
    provision(&redlock).await;
    let guard = redlock.lock("k").wait(HANG).await?;
    if env::args().nth(2).as_deref() == Some("wait") {
        println!("locked");
        io::stdin().read_line(&mut String::new())?;
    }
    Ok((redlock, guard))
}
