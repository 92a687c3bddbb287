//! Real Redis and PostgreSQL servers, and servers and networks that fail on demand.

mod cluster;
mod config;
mod eviction;
mod fake;
mod fleet;
mod lock_server;
mod log;
mod monitor;
mod own_process;
mod pgbouncer;
mod postgres;
mod process;
mod proxy;
mod sentinels;
mod server;
mod tls;
mod virtual_time;
mod wait;

pub use cluster::{ClusterOptions, Migration, RedisCluster};
pub use config::{guarded_config, plain_config};
pub use eviction::keep_entries;
pub use fake::{Command, FakeServer, Reply};
pub use fleet::Fleet;
pub use lock_server::lock_server;
pub use log::Log;
pub use monitor::Monitor;
pub use own_process::passed_in_own_process;
pub use pgbouncer::PgBouncer;
pub use postgres::{Postgres, PostgresAddress};
pub use proxy::Proxy;
pub use sentinels::Sentinels;
pub use server::{RedisServer, ServerOptions, StartError, free_port};
pub use tls::Certificates;
pub use virtual_time::{frozen, in_step_with};
pub use wait::{HANG, ProbeResult, all_answer, all_vote, eventually, provision};
