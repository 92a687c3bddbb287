//! Locks on real servers, where the result may depend on the kind of server. These tests also run
//! on Valkey.
#![allow(clippy::unwrap_used, clippy::expect_used, missing_docs)]

mod cluster;
mod commands;
mod connections;
mod costs;
mod guarded_mode;
mod keys;
mod locks;
mod outages;
mod refused_servers;
mod resharding;
mod topologies;
