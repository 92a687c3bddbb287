//! Jobs while a minority of the servers has failed. A key on one of the other servers may then
//! belong to a winner, or to an attempt that will fail.
#![cfg(feature = "__verify")]

mod hidden_winners;
mod simultaneous_starts;

use std::time::Duration;

use redlock_core::config::ConfigBuilder;
use redlock_core::{ErrorKind, LockRequest, Redlock};

const SECOND: Duration = Duration::from_secs(1);
const MILLISECOND: Duration = Duration::from_millis(1);

/// The holds of the guide's two recipes.
const NIGHTLY: Duration = Duration::from_secs(30);
const HOURLY: Duration = Duration::from_mins(55);

/// The deadline of `redlock run`, with which a first connection may take 4 seconds.
fn machine(builder: ConfigBuilder, label: &str) -> ConfigBuilder {
    builder.label(label).server_deadline(500 * MILLISECOND)
}

/// Turns a new process into a running one, which has its connections.
async fn connect(redlock: &Redlock) {
    redlock.health().await.unwrap();
}

fn job(redlock: &Redlock, hold: Duration) -> LockRequest {
    redlock.lock("report").min_hold(hold).server_wait(60 * SECOND)
}

async fn run(request: LockRequest) -> Result<(), ErrorKind> {
    request.run(async |_| ()).await.map_err(|error| error.kind())
}
