//! Simulated Redis servers with fault injection, for testing code that uses locks.
//!
//! A [`Cluster`] is a set of independent lock servers that run inside the test process, so a test
//! needs no Redis and no sockets. Its clients are ordinary [`Redlock`]s, which use the same quorum,
//! retries and quarantine as with real servers. (A server that may have lost data is in
//! *quarantine*: it grants no locks until the locks that it may have forgotten have expired.)
//!
//! A test can pause a server, delay or drop its messages, restart it without its data, and more:
//! see [`SimulatedServer`]. A [`Checker`] reports if two workers held the same lock at the same
//! time.
//!
//! The servers and their clients use tokio's clock. So with `#[tokio::test(start_paused = true)]`,
//! a test does not have to wait for timeouts and TTLs: hours pass in milliseconds.
//!
//! [`Redlock`]: crate::Redlock
//!
//! # Test the failure of the lock service
//!
//! ```
//! use std::time::Duration;
//! use redlock_core::locks::LostReason;
//! use redlock_core::{ErrorKind, testing::Cluster};
//!
//! # #[tokio::main(flavor = "current_thread", start_paused = true)]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let cluster = Cluster::new(3);
//! let redlock = cluster.redlock();
//!
//! // One of three servers may fail.
//! cluster.server(0).pause();
//! let guard = redlock.lock("order:42").await?;
//!
//! // Without a majority, no lock is acquired, and the held lock expires.
//! cluster.server(1).pause();
//! let error = redlock.try_lock("order:7").await.unwrap_err();
//! assert_eq!(error.kind(), ErrorKind::Unavailable);
//! assert_eq!(guard.lost().await, LostReason::Expired);
//! drop(guard);
//!
//! // Locks work again after the failure.
//! cluster.heal();
//! redlock.lock("order:42").wait(Duration::from_secs(5)).await?.release().await;
//! # Ok(()) }
//! ```
//!
//! # Test mutual exclusion
//!
//! ```
//! use std::time::Duration;
//! use redlock_core::{Redlock, testing::{Checker, Cluster}};
//!
//! async fn work(redlock: Redlock, checker: Checker) {
//!     for _ in 0..20 {
//!         if let Ok(guard) = redlock.lock("report").await {
//!             let hold = checker.enter("report", &guard);
//!             tokio::time::sleep(Duration::from_millis(30)).await;
//!             drop(hold);
//!             guard.release().await;
//!         }
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread", start_paused = true)]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let cluster = Cluster::new(3);
//! let checker = Checker::new();
//! let workers: Vec<_> = (0..3)
//!     .map(|_| tokio::spawn(work(cluster.redlock(), checker.clone())))
//!     .collect();
//!
//! tokio::time::sleep(Duration::from_millis(500)).await;
//! cluster.server(2).restart_empty();
//! cluster.server(1).delay(Duration::from_millis(20));
//! for worker in workers {
//!     worker.await?;
//! }
//! assert!(checker.holds() > 0);
//! checker.assert_exclusive();
//! # Ok(()) }
//! ```
//!
//! The documentation of `tower_redlock` shows how to test a handler behind its layers in the same
//! way.

mod checker;
mod cluster;
pub(crate) mod simulated;

pub use self::checker::{Checker, Hold, Violation};
pub use self::cluster::{Cluster, SimulatedServer};
