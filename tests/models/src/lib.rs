//! Models of the algorithm that are small enough to search all their states.
//!
//! [`cases`] lists the searches, and the [mistakes](mutant) that they must detect.
//! `tests/README.md#models` explains the results and their limits.
//!
//! - [`lease`] checks that no two clients hold a lock on three servers. Clocks run at different
//!   rates, attempts are abandoned and repeated, releases arrive late, and leases are extended.
//!   Servers lose their data, and vote again after a quarantine.
//! - [`overlaps`] checks that a lease never outlasts its key if extensions with different TTLs
//!   overlap, and that each confirmed extension prolongs the lease.
//! - [`fence`] checks that no two locks have the same token, and that a later lock has a larger
//!   one. Servers lose their counters or return to an old copy, and any process may restore them at
//!   any moment. The only allowed exception is a token whose `fence_basis()` is `Clock`, after a
//!   majority has lost its data.
//! - [`order`] checks that tokens follow the order in which locks are granted, even if they were
//!   requested in another order.
//! - [`clocks`] checks that tokens grow across a loss of data on a single server, even if the
//!   request or the reply from which a process learns the server's time is late.
//! - [`reclaim`] checks that a holder can set its key again on a single server in quarantine
//!   without creating a second holder, even after a failover by Sentinels.
//! - [`evictions`] checks that a server that evicts keys grants no lock that it may have forgotten,
//!   and that holders keep their locks. It covers the change to locks with entries, also beside
//!   processes of version 0.2.2, which write no entries. It also checks when a durable server may
//!   stop keeping entries, while its operator restarts it, changes its policy and resets its
//!   statistics.
//! - [`cluster`] checks that a failover or a migration in a Redis Cluster gives no second holder,
//!   although the old owner of the slot may still accept writes. It also checks when a holder may
//!   renew its lock after a new config epoch, and when an old epoch may be ignored.
//! - [`names`] checks that a primary that is cut off grants no second lock if resolvers follow its
//!   name in time, even if either primary restarts. The limit for resolvers in
//!   `docs/operate/failovers.md#how-fast-dns-has-to-be` comes from this model.
//! - [`probes`] checks the same behind a fixed address, where only a new connection shows the
//!   failover. Its locks need a proof that no replica has taken over.
//! - [`canary`] and [`dates`] check the shortcut that lets unused servers skip their first
//!   quarantine, for one server and for three. A server may vote at once only if it proves that it
//!   has granted no lock since its start, and has run for longer than any lock lasts.
//! - [`lifetimes`] checks that two jobs with long locks exclude each other after a loss of data,
//!   although a service with a shorter `max_ttl` ends the quarantine early.
//! - [`holds`] checks that a job whose `min_hold` is longer than `max_ttl` has no second run while
//!   its lease is valid, and runs twice within its hold only after a loss of data.
//! - [`late`] checks that a connection that has missed a deadline can be used again without a
//!   second holder or a key that stays locked, even if its server was flushed or replaced.
//! - [`aliases`] checks that a lock with an alias excludes a lock of either of its keys, and that
//!   their tokens grow, even if the two keys share a counter.
//! - [`lists`] checks that lists with and without aliases never wait for each other, and that a
//!   writer excludes an ordinary lock, readers, and the writers of version 0.3.0.
//! - [`settings`] checks that two services with different lists of servers never both get a lock.
//! - [`resharding`] checks that a key that moves to another group has one holder and growing
//!   tokens, while processes with the old, the new and both configurations use it. [`stages`] adds
//!   servers that lose their data during the move, and with it the record of the configurations
//!   that they accept.
#![allow(
    clippy::expect_used,
    clippy::missing_panics_doc,
    clippy::unwrap_used,
    clippy::exhaustive_enums,
    clippy::exhaustive_structs
)]

pub mod aliases;
pub mod canary;
pub mod cases;
pub mod clients;
pub mod clocks;
pub mod cluster;
pub mod dates;
pub mod evictions;
pub mod fence;
pub mod holds;
pub mod late;
pub mod lease;
pub mod lifetimes;
pub mod lists;
pub mod mutant;
pub mod names;
pub mod order;
pub mod overlaps;
pub mod probes;
pub mod reclaim;
pub mod resharding;
pub mod search;
pub mod settings;
pub mod stages;
