//! `fork_with_lock RUNTIME URL...`
//!
//! Locks the key `parent` and forks. The child prints what happens to locks of its parent's
//! `Redlock` and to one of its own, and drops its copy of the guard. Without URLs, the locks are in
//! memory. With the runtime `ended`, the parent only calls `ready`, as a daemon does. The tests in
//! `tests/library/fork.rs` check the result.

use std::env;
use std::error::Error;
use std::process::exit;
use std::time::Duration;

use fork::{Fork, fork, waitpid};
use futures_util::FutureExt;
use redlock_core::config::Safety;
use redlock_core::{Config, Redlock};
use redlock_tests::{HANG, LONG_TTL, all_answer, eventually};
use tokio::runtime::{Builder, Runtime};

fn main() -> Result<(), Box<dyn Error>> {
    let flavor = env::args().nth(1);
    let runtime = match flavor.as_deref() {
        Some("multi_thread") => Runtime::new()?,
        _ => Builder::new_current_thread().enable_all().build()?,
    };
    let urls: Vec<String> = env::args().skip(2).collect();
    let config =
        if urls.is_empty() { Config::memory() } else { Config::servers(urls).key_prefix("") };
    let config = config
        .safety(Safety::Plain)
        .ttl(LONG_TTL)
        .max_ttl(LONG_TTL)
        .server_deadline(Duration::from_secs(20))
        .own_thread(flavor.as_deref() == Some("own_thread"))
        .build()?;
    let redlock = Redlock::new(config.clone());
    runtime.block_on(eventually(HANG, "the servers to be ready", async || redlock.ready().await));
    if flavor.as_deref() == Some("ended") {
        drop(runtime);
        // A daemon forks twice. Each generation uses the handle.
        for _ in 0..2 {
            wait_in_parent()?;
            println!("the child locks: {}", locks(&redlock, &child_runtime()?));
        }
        child_runtime()?.block_on(redlock.shutdown(HANG));
        return Ok(());
    }
    let guard = runtime.block_on(async {
        all_answer(&redlock).await;
        redlock.lock("parent").wait(HANG).await
    })?;
    let second = runtime.block_on(redlock.lock("second").into_future())?;
    let request = redlock.lock("child");
    match fork()? {
        Fork::Parent(child) => {
            waitpid(child)?;
            println!(
                "the parent holds its lock: {}",
                runtime.block_on(redlock.is_held_by("parent", guard.token()))?
            );
            runtime.block_on(guard.release());
            println!("the release of the parent: {:?}", runtime.block_on(second.release()));
        }
        Fork::Child => {
            let own = child_runtime()?;
            println!("the release of the child: {:?}", second.release().now_or_never());
            println!(
                "a request of the parent: {:?}",
                own.block_on(request.into_future()).map(drop)
            );
            println!("the Redlock of the parent locks: {}", locks(&redlock, &own));
            let taken = own.block_on(redlock.try_lock("parent").into_future()).map(drop);
            println!("the key of the parent: {:?}", taken.map_err(|error| error.kind()));
            println!("{:?}", own.block_on(redlock.shutdown(HANG)));
            drop(guard);
            let redlock = Redlock::new(config);
            println!("a Redlock of the child locks: {}", locks(&redlock, &own));
            // The end of a runtime waits only briefly for releases, and a key that is left blocks
            // the next run.
            own.block_on(redlock.shutdown(HANG));
            drop(own);
            // Without the destructors of the parent's runtime, which would wait for its threads.
            exit(0);
        }
    }
    Ok(())
}

/// Forks, and returns only in the child.
fn wait_in_parent() -> Result<(), Box<dyn Error>> {
    if let Fork::Parent(child) = fork()? {
        waitpid(child)?;
        exit(0);
    }
    Ok(())
}

/// The runtime of the parent has no threads in a child.
fn child_runtime() -> std::io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}

fn locks(redlock: &Redlock, runtime: &Runtime) -> bool {
    runtime.block_on(async {
        let Ok(guard) = redlock.lock("child").wait(HANG).await else { return false };
        all_answer(redlock).await;
        guard.release().await;
        true
    })
}
