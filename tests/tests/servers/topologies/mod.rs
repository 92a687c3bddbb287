//! A single server, servers that fail over, and several groups of servers.

mod append_only_file;
mod fixed_address;
mod haproxy;
mod one_server;
mod replaced_primary;
mod ring;
mod sentinel;
mod stalled_primary_checks;
