//! Locks on real servers, where the result may depend on the kind of server. These tests also run
//! on Valkey.
#![allow(clippy::unwrap_used, clippy::expect_used, missing_docs)]

mod adopt;
mod batches;
mod cluster;
mod cluster_connections;
mod compare_and_delete;
mod credentials;
mod differential;
mod documented_config_files;
mod errors_of_waiting_requests;
mod foreign_key_warnings;
mod foreign_keys;
mod guarded_mode;
mod hand_off;
mod health;
mod indeterminate_outcomes;
mod instance_costs;
mod late_commands;
mod lease;
mod lost_packets;
mod mutual_exclusion;
mod one_server;
mod orphans;
mod outage_log;
mod permits;
mod pool_settings;
mod pools;
mod quarantine_scenarios;
mod read_only_requests;
mod readers_and_writers;
mod refused_releases;
mod refused_servers;
mod release_notifications;
mod released_data;
mod request_flood;
mod reserved_keys;
mod resharding;
mod resource_limits;
mod ring;
mod secrets;
mod sentinel;
mod server_failures;
mod slow_handshakes;
mod time_without_locks;
mod transport;
