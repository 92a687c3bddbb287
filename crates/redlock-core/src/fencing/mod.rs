//! Fencing tokens, which let a database or another store reject late writes from earlier holders of
//! a lock.
//!
//! A lock expires after its TTL. Its holder may be paused right before a write, or the network may
//! delay the write. The write then arrives while another process holds the lock. To detect that,
//! send the [`FencingToken`] of the lock along with each write. The store has to reject a token
//! that is smaller than the largest token it has seen. A token protects nothing unless the store
//! checks it.
//!
//! A token is close to the time on the servers' clocks, in microseconds. The process proposes it
//! along with the request for the lock, so it usually costs no extra round trip. If other processes
//! have already used larger numbers, the acquisition takes two or three more round trips. That
//! happens if the commands of a process are delayed, or if the process takes its time from a server
//! whose clock is behind.
//!
//! # In SQL
//!
//! Add a column to the table that the lock protects, such as `fence BIGINT NOT NULL DEFAULT 0`. If
//! the value that you write depends on a read, store the token in the statement that reads, as
//! [`docs/locks/late-writes.md#checking-the-token-in-sql`] shows. Otherwise, check and store the
//! token in the statement that writes:
//!
//! ```sql
//! UPDATE reports SET total = $total, fence = $token
//!  WHERE id = $id AND fence <= $token
//! ```
//!
//! If the row may be new:
//!
//! ```sql
//! INSERT INTO reports (id, total, fence) VALUES ($id, $total, $token)
//!     ON CONFLICT (id) DO UPDATE SET total = $total, fence = $token WHERE reports.fence <= $token
//! ```
//!
//! With SQLx, bind `i64::from(token)`. If no row was affected, a later holder of the lock has
//! already written to the row. In that case, roll back, and return an error to the caller.
//!
//! - **Use `<=`, not `<`.** No two locks of a key have the same token, so an equal token belongs to
//!   the same lock, which may write more than once. The token rejects late writes, not duplicate
//!   ones. To reject duplicates, use a unique key in the table.
//! - **Use one column for each lock.** Tokens of different keys can't be compared. A row that is
//!   written under the lock of an account and under the lock of a payment needs two columns.
//! - **Keep the row.** If you delete a row, its `fence` value is gone too, so a late insert by an
//!   earlier holder would not be rejected.
//!
//! The payment service in `examples/payments` of the repository does this on SQLite.
//!
//! # In Redis
//!
//! The script [`FENCED_HSET`] works like `HSET`, but first checks the fencing token. It stores the
//! token in a field of the hash, so it is copied, restored and deleted together with the data that
//! it protects.
//!
//! ```no_run
//! use redlock_core::fencing::{FENCED_HSET, FencingToken};
//!
//! /// Returns `false` if a later lock has written.
//! async fn mark_as_paid(
//!     redis: &mut redis::aio::MultiplexedConnection,
//!     token: FencingToken,
//! ) -> redis::RedisResult<bool> {
//!     let write = redis::Script::new(FENCED_HSET);
//!     write.key("invoice:7").arg(token.get()).arg("state").arg("paid").invoke_async(redis).await
//! }
//! ```
//!
//! # Over HTTP
//!
//! Send the token in a header, `Fencing-Token: 1764000000000000`. The service that receives the
//! request checks it. `tower_redlock::fencing` has the code for both the sender and the receiver.
#![doc = manual_links!("docs/locks/late-writes.md#checking-the-token-in-sql")]

mod clock_basis;
mod forecast;
mod proposals;

use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

use twox_hash::XxHash3_64;

pub(crate) use self::clock_basis::ClockBasis;
pub(crate) use self::forecast::{CounterRead, Forecast};
pub(crate) use self::proposals::Proposals;
use crate::key::Key;
pub use crate::protocol::fence::FenceBasis;

/// A script that writes fields of a hash in Redis or Valkey, unless a later holder of the lock has
/// written to the hash.
///
/// `KEYS[1]` is the hash. `ARGV` is the token, then each field with its value. The script returns
/// 1, or 0 if it wrote nothing because the hash has a larger token in its `fence` field.
/// [An example](self#in-redis) is in the documentation of the module.
pub const FENCED_HSET: &str = include_str!("hset.lua");

/// A number that increases each time a key is locked.
///
/// Send it along with each write under the lock. The store remembers the largest token and rejects
/// smaller ones, so a write that was delayed can't overwrite the work of a later holder.
/// [The module](crate::fencing) has examples for SQL, Redis and HTTP.
///
/// For one key, no two locks have the same token. If lock B was requested after lock A was
/// acquired, B has the larger token. As long as a majority of the servers keeps its data, this
/// holds regardless of wrong clocks, paused processes and network delays. If a majority loses its
/// data at once, the order depends on the servers' clocks, and
/// [`Lease::fence_basis`](crate::Lease::fence_basis) returns [`FenceBasis::Clock`].
///
/// `Clock` is reported only for the first lock that uses a restarted fencing counter. Several keys
/// share each counter, so the first lock on another key can depend on the clocks without reporting
/// it.
///
/// Tokens of different keys can't be compared, and there are gaps between the tokens of one key. A
/// token is below 2^53, so that JSON, a `BIGINT` and a Redis script represent it exactly.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlock_core::LockError> {
/// # let redlock = redlock_core::Redlock::in_memory();
/// let first = redlock.lock("account:7").await?;
/// let earlier = first.fencing_token();
/// first.release().await;
///
/// let second = redlock.lock("account:7").await?;
/// assert!(second.fencing_token() > earlier);
/// second.release().await;
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FencingToken(u64);

impl FencingToken {
    /// Creates a token from its number, such as one that arrived in a header.
    #[must_use]
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// Returns the number.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl From<FencingToken> for u64 {
    fn from(token: FencingToken) -> Self {
        token.0
    }
}

/// Converts a token for an SQL column of type `BIGINT`.
impl From<FencingToken> for i64 {
    fn from(token: FencingToken) -> Self {
        Self::try_from(token.0).unwrap_or(Self::MAX)
    }
}

impl fmt::Display for FencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for FencingToken {
    type Err = ParseIntError;

    fn from_str(number: &str) -> Result<Self, ParseIntError> {
        number.parse().map(Self)
    }
}

/// The fencing token of a held lock, and the reason why it is larger than earlier tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fence {
    pub(crate) token: FencingToken,
    pub(crate) basis: FenceBasis,
}

/// The number of fencing counters on each server. Each key is hashed to one of them, so many keys
/// share a counter. With one counter for each key that was ever locked, the number of counters
/// would grow without end.
pub(crate) const BUCKETS: u64 = 1024;

/// Returns the index of the fencing counter that `key` uses. `key` must include the configured
/// prefix.
pub(crate) fn bucket_of(key: &Key) -> u64 {
    XxHash3_64::oneshot(key.as_bytes()) % BUCKETS
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The counters are stored on the servers, so processes of all versions have to use the same
    /// counter for a key.
    #[test]
    fn the_bucket_of_a_key_never_changes() {
        let bucket = |key: &str| bucket_of(&Key::new(key).unwrap());
        assert_eq!([bucket("order:42"), bucket("account:7"), bucket("a")], [197, 842, 543]);
    }

    #[test]
    fn a_fencing_token_is_parsed_from_its_text() {
        let token = FencingToken::new(1_764_000_000_000_000);
        assert_eq!(token.to_string().parse(), Ok(token));
        assert!("-1".parse::<FencingToken>().is_err());
    }
}
