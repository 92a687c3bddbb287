//! `exit_with_lock RUNTIME END SAFETY URL...`
//!
//! A program whose `main` returns immediately after it dropped a lock. The tests in
//! `tests/library/release_at_exit.rs` then check the keys on the servers.
//!
//! It logs in with the file `REDLOCK_PASSWORD_FILE`, or with a credentials provider that returns
//! `REDLOCK_PROVIDED_PASSWORD`, if one of these variables is set.

use std::error::Error;
use std::future::ready;
use std::time::Duration;
use std::{env, io, process, thread};

use redlock_core::config::{Credentials, Safety, Server};
use redlock_core::{Config, Guard, Redlock};
use redlock_tests::{HANG, provision};

fn main() -> Result<(), Box<dyn Error>> {
    // Unlike tokio's timers, this limit does not stretch on a `SlowClock`.
    thread::spawn(|| {
        thread::sleep(HANG);
        process::abort()
    });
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
            panic!("the program ends");
        }
        _ => drop(guard),
    }
    Ok(())
}

fn server(url: String) -> Server {
    let server = Server::from(url);
    match (env::var("REDLOCK_PASSWORD_FILE"), env::var("REDLOCK_PROVIDED_PASSWORD")) {
        (Ok(file), _) => server.password_file(file),
        (_, Ok(password)) => {
            server.credentials(move || ready(io::Result::Ok(Credentials::new(password.clone()))))
        }
        _ => server,
    }
}

async fn lock() -> Result<(Redlock, Guard), Box<dyn Error>> {
    let safety = match env::args().nth(3).as_deref() {
        Some("guarded") => Safety::Guarded,
        _ => Safety::Plain,
    };
    let config = Config::servers(env::args().skip(4).map(server))
        .key_prefix("")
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
