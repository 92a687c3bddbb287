//! A Redis Cluster as one server.

mod addresses;
mod contest;
mod new_owner;
mod testkit;
