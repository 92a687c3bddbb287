//! A Redis Cluster as one server.

mod addresses;
mod connections;
mod contest;
mod new_owner;
mod testkit;
