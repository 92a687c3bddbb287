//! The error of a request without a final response.

use std::error::Error;
use std::fmt;
use std::time::Duration;

use http::{HeaderValue, StatusCode};
use redlock_core::LockError;

use crate::BoxError;

/// The error for a request that got no final response, for example because its last attempt timed
/// out or lost its connection. The error's `source` is the error of the last attempt. Earlier
/// attempts may have received responses that called for a retry, such as a 503.
///
/// The layer also returns this error if an attempt with an `Idempotency-Key` may have done the
/// work, and a later attempt gets a 401, 403 or 404 that is not a stored response. For example, an
/// access token may have expired between the attempts. Returning that 401 would wrongly suggest
/// that nothing was done.
///
/// The layer assumes that an attempt may have done the work, unless its response was a 429 with
/// `Retry-After`, or a 503 with both `Retry-After` and problem details. Any other 503 may come from
/// a proxy that has lost the real response.
///
/// The service may have handled the request, unless [`tries`](Self::tries) is 0. To find out, send
/// it again with the same [`idempotency_key`](Self::idempotency_key).
#[derive(Debug)]
pub struct RetryError {
    tries: u32,
    key: Option<HeaderValue>,
    source: BoxError,
}

impl RetryError {
    pub(super) fn new(tries: u32, key: Option<HeaderValue>, source: BoxError) -> Self {
        Self { tries, key, source }
    }

    /// Returns the number of times that the request was sent.
    #[must_use]
    pub fn tries(&self) -> u32 {
        self.tries
    }

    /// Returns the `Idempotency-Key` that was sent with all attempts. If you send the request again
    /// with this key, even from another process, the service does the work only once. Returns
    /// `None` if the request had no key, as is usual for a `GET`.
    #[must_use]
    pub fn idempotency_key(&self) -> Option<&HeaderValue> {
        self.key.as_ref()
    }

    /// Returns `true` if the last attempt exceeded [`timeout`](super::RetryLayer::timeout) or
    /// [`try_timeout`](super::RetryLayer::try_timeout).
    #[must_use]
    pub fn is_timeout(&self) -> bool {
        self.source.is::<TimedOut>()
    }

    /// Returns the lock's error if the request was cancelled because the [lock that it was sent
    /// under](super::RetryLayer#under-a-lock) was lost or released.
    #[must_use]
    pub fn lock_error(&self) -> Option<&LockError> {
        self.source.downcast_ref()
    }
}

impl fmt::Display for RetryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.tries {
            0 => f.write_str("the request was not sent"),
            1 => f.write_str("the request got no final response"),
            tries => write!(f, "the request got no final response in {tries} tries"),
        }
    }
}

impl Error for RetryError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&*self.source)
    }
}

#[derive(Debug)]
pub(super) struct TimedOut(pub(super) Duration);

impl fmt::Display for TimedOut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "timed out after {:?}", self.0)
    }
}

impl Error for TimedOut {}

/// A retry was rejected with this status (401, 403 or 404), which does not show whether an earlier
/// attempt did the work.
#[derive(Debug)]
pub(super) struct OutcomeHidden(pub(super) StatusCode);

impl fmt::Display for OutcomeHidden {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "a retry was refused with {}, but an earlier try may have done the work: send the \
             request again only with the same idempotency key",
            self.0
        )
    }
}

impl Error for OutcomeHidden {}
