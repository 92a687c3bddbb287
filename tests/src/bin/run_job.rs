//! `run_job MIN_HOLD_MILLIS URL...`
//!
//! Locks the key `job` with `min_hold`, prints `locked`, and returns from `main` when standard
//! input ends. The tests in `tests/library/min_hold.rs` end or kill it before that time is over.

use std::env;
use std::error::Error;
use std::time::Duration;

use redlock_core::config::Safety;
use redlock_core::{Config, Redlock};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let min_hold = Duration::from_millis(env::args().nth(1).ok_or("no MIN_HOLD_MILLIS")?.parse()?);
    let config = Config::servers(env::args().skip(2))
        .key_prefix("")
        .safety(Safety::Plain)
        .ttl(min_hold * 3 / 5)
        .server_deadline(min_hold / 4);
    let redlock = Redlock::new(config.build()?);
    let _guard = redlock.lock("job").min_hold(min_hold).await?;
    println!("locked");
    std::io::stdin().read_line(&mut String::new())?;
    Ok(())
}
