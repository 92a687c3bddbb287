//! The time limit for calls of the stores of records and of fencing tokens, and the errors for a
//! store that is too slow.

use std::error::Error;
use std::fmt;
use std::time::Duration;

use tokio::time::timeout;

use crate::BoxError;

/// The longest time that a response or a recovery waits for a call of the store.
pub(crate) const STORE_WAIT: Duration = Duration::from_secs(5);

/// Ends a call of the store after [`STORE_WAIT`].
pub(crate) async fn in_time<T>(
    call: impl Future<Output = Result<T, BoxError>>,
) -> Result<T, BoxError> {
    within(STORE_WAIT, call).await
}

/// Ends a call of the store with an error after `limit`. Otherwise a database that died without
/// closing its connections would never answer, so a request would keep its lock, or a background
/// task would never end.
pub(crate) async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, BoxError>>,
) -> Result<T, BoxError> {
    timeout(limit, call).await.unwrap_or_else(|_| Err(no_answer(limit)))
}

pub(crate) fn no_answer(limit: Duration) -> BoxError {
    format!("no answer within {limit:?}").into()
}

/// The error for a request that timed out in the store's admission queue, or found that queue full.
/// The store is busy, and not down.
#[derive(Debug)]
pub(crate) struct Overloaded;

impl fmt::Display for Overloaded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("too many requests wait for the store")
    }
}

impl Error for Overloaded {}
