//! Which server is the primary, and whether an open connection still reaches it.
//!
//! After a failover, the previous primary accepts writes for up to 10 s, until it is told to become
//! a replica. If it is cut off, it accepts them for longer. Meanwhile it can't tell whether
//! its replica was promoted or has died, so only a third party can reveal the failover. There are
//! three such sources: [`sentinel`], [`cluster`] and [`host_name`]. Each source is asked once a
//! second, and tells the [`check`] of a connection either "confirmed at this time" or "moved".
//!
//! If Sentinels or a cluster have not confirmed the primary recently, the connection ends. If a
//! host name has not been looked up recently, the connection stays open, and holds its replies back
//! until the next lookup.
//!
//! A lookup can also be outdated: the resolver of a process may still return the address of the
//! previous primary. To give such processes time to leave, `quarantine/promotion.rs` makes a new
//! primary behind a host name wait before it grants locks.
//!
//! A host name or an IP address may also stay the same through a failover. Then only a new
//! connection reveals it, which [`fixed_address`] opens at intervals.

pub(super) mod check;
pub(crate) mod cluster;
pub(crate) mod fixed_address;
pub(super) mod host_name;
mod kept;
pub(super) mod sentinel;
