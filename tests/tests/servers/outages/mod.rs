//! Servers that are down, slow or silent.

mod health;
mod indeterminate_outcomes;
mod late_commands;
mod lost_packets;
mod outage_log;
mod refused_releases;
mod server_failures;
mod slow_handshakes;
mod slow_servers;
mod stalls;
