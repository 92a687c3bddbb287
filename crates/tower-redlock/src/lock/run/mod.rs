//! The life of a handler, from the wait before its start to its end.
//!
//! **[`fate`] decides what becomes of a handler or a response stream whose client has
//! disconnected,** and has the table of all cases. The other files carry out that decision. They
//! are listed here in the order of a handler's life:
//!
//! | file | job |
//! |---|---|
//! | [`shed`] | rejects new requests while a route has too many abandoned handlers |
//! | [`wait`] | waits for a lock or a concurrency limit, and pauses `max_hold` meanwhile |
//! | [`watch`](mod@watch) | polls the handler until it returns, loses a lock or times out |
//! | [`finish`] | lets a handler outlive its client, and cancels it if it takes too long |
//! | [`stream`] | handles a response stream that is dropped before its end |
//! | [`inner_timeout`] | keeps the keys of a handler that a timeout inside of the layer has cancelled |
//! | [`cancel`] | keeps the keys of work that was cancelled halfway, and reports it |

mod cancel;
mod fate;
mod finish;
mod inner_timeout;
mod shed;
mod stream;
mod timer;
mod wait;
mod watch;

pub(super) use self::cancel::{Running, cancel_work, warn_of_abandoned};
pub(super) use self::finish::{FinishOnDrop, LimitAfterDisconnect};
pub(super) use self::inner_timeout::{keep_keys_after_error, keep_keys_after_response};
pub(super) use self::shed::{Client, admit_or_shed, pass_trial_on};
pub(super) use self::stream::DroppedStream;
pub(crate) use self::stream::ReadOn;
pub(super) use self::wait::{Wait, outside_of_limits, until_ready};
pub(super) use self::watch::{watch, watch_hold};
