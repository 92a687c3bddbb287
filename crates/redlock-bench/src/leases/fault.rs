//! The faults that held locks have to survive.

use std::sync::{Arc, Barrier};
use std::time::Duration;
use std::{fmt, thread};

use clap::ValueEnum;
use futures_util::future::try_join_all;
use redlock_tests::{Fleet, RedisServer};
use tokio::runtime::Handle;
use tokio::time::sleep;

use crate::Result;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Fault {
    /// No fault, to measure the cost of renewals
    None,
    /// All three servers stall for a third of the TTL
    Stall,
    /// The runtime is blocked for one TTL
    Block,
    /// One server of three restarts
    RestartOne,
    /// The only server restarts
    RestartOnly,
    /// The only server restarts, and the locks are spread over 500 clients
    RestartShared,
}

impl Fault {
    pub(super) const fn servers(self) -> usize {
        match self {
            Self::RestartOnly | Self::RestartShared => 1,
            Self::None | Self::Stall | Self::Block | Self::RestartOne => 3,
        }
    }

    /// The number of clients that hold the locks. Each has its own connections and its own renewer,
    /// like an instance of a service.
    pub(super) const fn clients(self) -> usize {
        if matches!(self, Self::RestartShared) { 500 } else { 1 }
    }

    /// Causes the fault, and returns when the servers and the runtime run again.
    pub(super) async fn inject(self, fleet: &Fleet, ttl: Duration) -> Result<()> {
        match self {
            Self::None => {}
            Self::Stall => {
                fleet.iter().for_each(RedisServer::pause);
                sleep(ttl / 3).await;
                fleet.iter().for_each(RedisServer::resume);
            }
            Self::Block => block_runtime(ttl).await?,
            Self::RestartOne | Self::RestartOnly | Self::RestartShared => fleet.restart(0).await,
        }
        Ok(())
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::None => "no fault",
            Self::Stall => "all servers stall",
            Self::Block => "the runtime is blocked",
            Self::RestartOne => "one of three restarts",
            Self::RestartOnly => "the only server restarts",
            Self::RestartShared => "the only server restarts under 500 clients",
        })
    }
}

/// Blocks all workers of the runtime at the same time.
async fn block_runtime(time: Duration) -> Result<()> {
    let workers = Handle::current().metrics().num_workers();
    let all_blocked = Arc::new(Barrier::new(workers));
    let block = |_| {
        let all_blocked = Arc::clone(&all_blocked);
        tokio::spawn(async move {
            all_blocked.wait();
            thread::sleep(time);
        })
    };
    try_join_all((0..workers).map(block)).await?;
    Ok(())
}
