//! Finds out which server is the primary, and whether an open connection still reaches it.
//!
//! After a failover, the previous primary accepts writes for up to 10 s, until it is told to become
//! a replica. In a network partition, it accepts them for longer. Meanwhile it can't tell whether
//! its replica was promoted or has died, so only a third party can reveal the failover. There are
//! three such *sources*: Sentinels ([`sentinel`]), the primaries of a Redis Cluster ([`cluster`]),
//! and DNS ([`host_name`]). A source is asked once a second. Its answer either *confirms* to the
//! [`check`] of a connection that the server was still the primary at that time, or shows that the
//! primary has moved.
//!
//! If Sentinels or a cluster have not confirmed the primary recently, the connection ends. If a
//! host name has not been looked up recently, the connection stays open, and holds its replies back
//! until the next lookup.
//!
//! A DNS answer can also be outdated: the resolver of a process may still return the address of the
//! previous primary. To give such processes time to switch, `quarantine/promotion.rs` makes a new
//! primary behind a host name wait longer before it grants locks.
//!
//! The IP address may also stay the same through a failover, as behind a load balancer. Then only a
//! new connection reveals the failover, so [`fixed_address`] opens one at intervals.

pub(super) mod check;
pub(crate) mod cluster;
pub(crate) mod fixed_address;
pub(super) mod host_name;
mod kept;
pub(super) mod sentinel;
