//! The application's choice whether its records need an append-only file.

/// Whether [`RedisRecords`](super::RedisRecords) requires its server to write an append-only file.
///
/// Without an append-only file (AOF), a crash of Redis loses the records that were written since
/// its last snapshot. Retries of those requests then run the handler again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Persistence {
    /// Rejects a server that reports that it has no append-only file. Choose this for payments, and
    /// turn the file on for each replica too.
    ///
    /// On a server that has data, turn the file on only by the steps in
    /// [`docs/operate/servers.md#persistence`].
    ///
    /// The constructors of `RedisRecords` fail on such a server. If the store connects to one
    /// later, for example after a failover, new requests get a 503. If a server does not report
    /// whether it has the file, the store accepts it and logs a warning.
    #[doc = redlock_core::manual_links!("docs/operate/servers.md#persistence")]
    Required,
    /// Accepts a server without an append-only file. Choose this if running a handler twice is
    /// harmless, or if your Redis provider makes writes durable in another way.
    NotRequired,
}
