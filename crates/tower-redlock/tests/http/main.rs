//! The lock layer, locked arguments, fencing, `serve` and the client, as HTTP shows them.
#![allow(clippy::unwrap_used, clippy::expect_used, missing_docs)]

#[path = "../support/mod.rs"]
mod support;

mod axum_arguments;
mod client;
mod client_log;
mod connections;
mod continued_handlers;
mod custom_responses;
mod end_to_end;
mod fencing;
mod foreign_keys;
mod grpc;
mod hostile_clients;
mod http_contract;
mod inner_readiness;
mod late_handlers;
mod layer_stacks;
mod lifecycle;
mod lock_log;
mod long_holds;
mod many_keys;
mod metrics;
mod metrics_at_zero;
mod named_locks;
mod nginx;
mod outage_log;
mod own_errors;
mod path_params;
mod paths;
mod permits;
mod pitfalls;
mod readers_and_writers;
mod released_paths;
mod request_bodies;
mod response_bodies;
mod retry_after;
mod secrets_in_logs;
mod serve;
mod setting_combinations;
mod several_keys;
mod shared_config;
mod shutdown;
mod stale_warning;
mod stopped_handlers;
mod tenants;
mod two_ways;
mod unavailable_servers;
mod unread_bodies;
mod waiting_requests;
mod wrappers;
