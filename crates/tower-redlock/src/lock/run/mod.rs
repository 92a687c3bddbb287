//! The life of a handler, from its wait for a place to its end.
//!
//! **[`fate`] decides what becomes of a handler or a stream whose client has left,** and has the
//! table of all cases. The other files carry that out, in the order of a handler's life:
//!
//! | file | job |
//! |---|---|
//! | [`shed`] | refuses new requests while a route has too many abandoned handlers |
//! | [`wait`] | waits for a lock or a place, while the time limits stand still |
//! | [`watch`] | polls the handler until it returns, loses a lock or reaches a limit |
//! | [`finish`] | lets a handler outlive its client, and ends its time |
//! | [`stream`] | follows a response stream that is dropped before its end |
//! | [`inner_timeout`] | keeps the keys of a handler that a timeout inside of the layer has cancelled |
//! | [`cancel`] | keeps the keys of work that was stopped halfway, and reports it |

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
