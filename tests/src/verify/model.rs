//! Models of the algorithm that are small enough to search all their states.
//!
//! [`fence`] and [`order`] have no clocks and are about fencing tokens. [`lease`] has clocks and is about mutual exclusion,
//! quarantines and renewal. [`resharding`] is about keys that move to another group of servers, and [`stages`]
//! about servers that lose their data meanwhile. [`reclaim`] is about the holder of a lease on a single server that
//! lost its data. [`marks`] and [`dates`] are about servers that prove when they lost it, and [`settings`] about services with different lists of servers.
//! [`lifetimes`] is about processes with different values of `max_ttl`, and [`clocks`] about tokens that follow the time of
//! a server. [`cases`] lists the searches, and the [mistakes](mutant) that they must
//! detect. `docs/model.md` explains the results and their limits.
//!
//! [`holds`] is about a job whose `min_hold` is longer than any lease.
//! [`cluster`] is about a Redis Cluster, whose slot changes its owner.
//! [`names`] is about a primary that is cut off, while its host name moves to a promoted replica.
//! [`evictions`] is about a server that evicts keys.

pub mod cases;
pub mod clients;
pub mod clocks;
pub mod cluster;
pub mod dates;
pub mod evictions;
pub mod fence;
pub mod holds;
pub mod lease;
pub mod lifetimes;
pub mod marks;
pub mod mutant;
pub mod names;
pub mod order;
pub mod reclaim;
pub mod resharding;
pub mod search;
pub mod settings;
pub mod stages;
