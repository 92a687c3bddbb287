//! The error that `Once::run` returns, and the error that its work returns.

use std::error::Error as StdError;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::BoxError;
use crate::records::RecordId;

/// The error type of the closure that you pass to [`Once::run`](super::Once::run).
///
/// The `?` operator converts any error, and any string, into a `Failure`. Such a failure means that
/// the outcome of the work is unknown. For example, a timeout of a payment provider does not show
/// whether the card was charged. If you know that nothing was done, wrap the error with
/// [`not_done`] instead.
///
/// `Failure` does not implement `std::error::Error`, because that would conflict with its `From`
/// conversion from every error type.
#[derive(Debug)]
pub struct Failure {
    pub(super) cause: BoxError,
    pub(super) is_not_done: bool,
}

impl<E: Into<BoxError>> From<E> for Failure {
    fn from(error: E) -> Self {
        Self { cause: error.into(), is_not_done: false }
    }
}

/// Wraps an error to report that this run has failed before it did anything that must not be
/// repeated. The next call with the same key proceeds as if the run had never happened.
///
/// Use it for an error that occurs before the charge, such as a failed query. The call then fails
/// with [`ErrorKind::NotDone`].
///
/// In a [rerun](super::Context::is_rerun), also use it if the lookup of the earlier charge fails,
/// or finds a charge that is still pending. The outcome of the earlier run is then still unknown,
/// so the call fails with [`ErrorKind::OutcomeUnknown`].
///
/// A final result such as a declined card is not a failure. Return it as an `Ok` value, so that it
/// is stored and the card is not tried again.
///
/// ```
/// # use std::time::Duration;
/// use tower_redlock::once::{ErrorKind, Once, not_done};
/// # use tower_redlock::{records::MemoryRecords, Redlock};
/// # async fn load_amount(_: u64) -> std::io::Result<u64> { Err(std::io::Error::other("down")) }
/// # async fn charge(_: &str, _: u64) -> std::io::Result<()> { Ok(()) }
/// # #[tokio::main(flavor = "current_thread")] async fn main() {
/// # let invoices = Once::new("invoices", Redlock::in_memory(), MemoryRecords::new(), Duration::MAX);
///
/// let charged = invoices.run(42, (), async |cx| {
///     let cents = load_amount(42).await.map_err(not_done)?; // the database is down
///     Ok(charge(cx.reference(), cents).await?)
/// });
/// assert_eq!(charged.await.unwrap_err().kind(), ErrorKind::NotDone);
/// # }
/// ```
pub fn not_done(error: impl Into<Box<dyn StdError + Send + Sync>>) -> Failure {
    Failure { cause: error.into(), is_not_done: true }
}

/// The reason why [`Once::run`](super::Once::run) has returned no value. It tells the consumer of a
/// queue what to do with the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// Another call with this key was still running when the [`wait`](super::Once::wait) ended.
    /// Retry after [`Error::retry_after`].
    InProgress,
    /// The lock servers or the store are unavailable, so this call did not run the work. Retry
    /// after [`Error::retry_after`].
    Unavailable,
    /// The work has returned [`not_done`]. Retry after [`Error::retry_after`].
    NotDone,
    /// The process is shutting down, so this call did not run the work. Put the message back into
    /// the queue for another process, and stop fetching messages.
    ///
    /// [`Error::retry_after`] is `None` for this kind, because a retry in the same process would
    /// fail again. So check for `Stopping` first, or you may mistake it for a permanent error.
    Stopping,
    /// This run or an earlier one was interrupted, and may have done part of the work. If
    /// [`Error::retry_after`] is `Some`, retry after that time. If it is `None`, move the message
    /// to a dead-letter queue, because no call runs the work until an operator has [reconciled the
    /// record](super#unknown-outcomes).
    OutcomeUnknown,
    /// An earlier call has done the work, but the store has no [usable value](super#stored-values)
    /// to return. Move the message to a dead-letter queue. Acknowledging it would drop the steps
    /// after the call, and the missing value may have said that the card was declined.
    AlreadyDone,
    /// An earlier call with this key had another [input](super::Input), such as another amount.
    /// This call did not run the work, so move the message to a dead-letter queue.
    KeyReused,
    /// The name of the `Once` or the key is empty, or the value for [`settle`](super::Once::settle)
    /// can't be stored. A retry fails in the same way, so move the message to a dead-letter queue.
    Invalid,
}

/// The error of a [`Once`](super::Once). Its [`kind`](Self::kind) says what to do next.
///
/// Its [`source`](StdError::source) is the error of the work, of the store or of the lock, if there
/// is one.
#[derive(Debug)]
pub struct Error(pub(super) Box<Details>);

#[derive(Debug)]
pub(super) struct Details {
    pub(super) kind: ErrorKind,
    pub(super) name: Arc<str>,
    pub(super) id: RecordId,
    pub(super) retry_after: Option<Duration>,
    pub(super) source: Option<BoxError>,
}

impl Error {
    /// Returns the kind of this error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// Returns the id of the call's record. You can pass it to `redlock records show` and
    /// `redlock records settle`.
    #[must_use]
    pub fn record_id(&self) -> RecordId {
        self.0.id
    }

    /// Returns how long to wait before the next call with this key. Returns `None` if waiting does
    /// not help. After [`Stopping`](ErrorKind::Stopping), another process can still run the work.
    ///
    /// The time is a minimum, so a consumer may wait longer. While the trouble lasts, it doubles
    /// from 1 second to 5 minutes, so that an outage does not use up the deliveries that a queue
    /// allows. Before a rerun, it is the rest of the [delay](super::Once::rerun_after), which may
    /// be longer.
    #[must_use]
    pub fn retry_after(&self) -> Option<Duration> {
        self.0.retry_after
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Details { kind, name, id, retry_after, source } = &*self.0;
        write!(f, "the call of {name:?} has no value: ")?;
        match kind {
            ErrorKind::InProgress => f.write_str("another call with its key is running")?,
            ErrorKind::Unavailable => {
                f.write_str("the lock servers or the store are unavailable")?
            }
            ErrorKind::NotDone => f.write_str("its work has failed without doing anything")?,
            ErrorKind::Stopping => f.write_str("this process is shutting down")?,
            ErrorKind::OutcomeUnknown => {
                write!(f, "a run was interrupted, so the outcome of the record {id} is unknown")?;
            }
            ErrorKind::AlreadyDone => {
                write!(f, "its work was done before, but the record {id} has no usable value")?;
            }
            ErrorKind::KeyReused => write!(
                f,
                "the record {id} belongs to a call with the same key and another input; give each \
                 operation its own key"
            )?,
            ErrorKind::Invalid if source.is_some() => f.write_str("the value can't be stored")?,
            ErrorKind::Invalid if name.is_empty() => {
                f.write_str("the name is empty; pass `Once::new` a name for this kind of work")?;
            }
            ErrorKind::Invalid => {
                f.write_str("its key is empty; pass a key that identifies the message or the job")?;
            }
        }
        match retry_after {
            Some(wait) => write!(f, "; retry after {wait:.0?}"),
            None if *kind == ErrorKind::OutcomeUnknown => f.write_str(
                "; find out whether the work was done, and store that with `redlock records settle`",
            ),
            None => Ok(()),
        }
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        Some(&**self.0.source.as_ref()?)
    }
}
