//! The application's choice whether its records need an append-only file.

/// Whether [`RedisRecords`](super::RedisRecords) requires its server to write an append-only file.
///
/// Without that file, a crash of Redis loses the records since its last snapshot, and the retries
/// of their requests are handled again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Persistence {
    /// Refuses a server that reports that it has no append-only file. Choose this for payments, and
    /// [turn the file on](redlock_core::guide::servers#persistence) for each replica too.
    ///
    /// The constructor fails on such a server. If the store meets one later, as after a failover,
    /// new requests get a 503. A server that hides the setting is accepted with a warning.
    Required,
    /// Accepts a server without an append-only file. Choose this if handling a request twice is
    /// harmless, or if your provider makes writes durable in another way.
    NotRequired,
}
