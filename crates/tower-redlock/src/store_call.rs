//! Timeouts for calls to a store of idempotency records or fencing tokens, and the errors for a
//! store that is too slow.

use std::error::Error;
use std::fmt;
use std::time::Duration;

use tokio::time::timeout;

use crate::BoxError;

/// How long a request or a `Recovery` task waits for one call to the store.
pub(crate) const STORE_WAIT: Duration = Duration::from_secs(5);

/// Awaits a call to the store, with a timeout of [`STORE_WAIT`].
pub(crate) async fn in_time<T>(
    call: impl Future<Output = Result<T, BoxError>>,
) -> Result<T, BoxError> {
    within(STORE_WAIT, call).await
}

/// Awaits a call to the store, and fails after the timeout `limit`. A database that died without
/// closing its connections never answers. Without a timeout, a request would then keep its lock
/// forever, and a background task would never end.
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
/// It means that the store is overloaded, not that it is down.
#[derive(Debug)]
pub(crate) struct Overloaded;

impl fmt::Display for Overloaded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("too many requests wait for the store")
    }
}

impl Error for Overloaded {}
