//! The tests of redlock.
//!
//! - [`testkit`] starts real Redis servers and fake ones, and networks that fail on demand.
//! - [`verify`] checks histories of locks, searches models and simulates runs.
//! - `tests/` holds the claims, one module for each subject.
//!
//! Functions of this crate panic with the cause when they fail, because a test has no caller that
//! could handle an error.
//!
//! The tests of each part of the code are in these programs and modules:
//!
//! | part | test program: modules |
//! |---|---|
//! | `protocol/` | unit tests and properties beside the code; the models |
//! | `lock/`, `request/` | `servers`: `lease`, `permits`, `readers_and_writers`, `hand_off`, `orphans`, `release_notifications`, `mutual_exclusion`; `library`: `progress`, `min_hold`, `wait_queue`, `retries`, `standby`; `api`: `jobs`, `long_holds` |
//! | `election/` | `library`: `election` |
//! | `quarantine/`, `recovery/`, `fencing/` | `servers`: `guarded_mode`, `quarantine_scenarios`, `resharding`, `time_without_locks` |
//! | `node/lane/` | `servers`: `batches`, `late_commands`, `refused_releases`, `server_failures`, `stalls`; `library`: `stalls`, `runtimes`, `own_thread`, `release_at_exit`; the simulator |
//! | `client/`, `node/redis/` | `servers`: `transport`, `credentials`, `sentinel`, `cluster`, `refused_servers`, `pools`; `fuzz/` |
//! | `node/memory/`, `testing/` | `servers`: `differential`; `api` |
//! | `config/` | `library`: `settings`; `servers`: `secrets` |
//! | `tower-redlock` | `http` and `idempotency`, over real sockets |
//! | metrics, also those of the core | `http` and `idempotency`: `metrics` |
//! | `redlock-cli` | `cli`, which runs the program |
//! | `deploy/` | `cli`: `deployment`; `servers`: `documented_config_files` |
//! | everything together | `faults`; `project`: `simulation`, `released_versions`; `service` |
#![allow(
    clippy::expect_used,
    clippy::missing_panics_doc,
    clippy::unwrap_used,
    clippy::exhaustive_enums,
    clippy::exhaustive_structs
)]

/// The examples of the README are compiled as tests.
#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
struct Readme;

pub mod testkit;
pub mod verify;

pub use testkit::{
    Certificates, ClusterOptions, Command, FakeServer, Fleet, HANG, LONG_TTL, Log, Migration,
    Monitor, Optional, PgBouncer, Postgres, PostgresAddress, ProbeResult, Proxy, RedisCluster,
    RedisServer, Reply, Sentinels, ServerOptions, SlowClock, StartError, all_answer, all_vote,
    assert_printed, clean_command, crowd_out_locks, eventually, free_port, frozen, guarded_config,
    in_long_steps_with, in_step_with, keep_entries, lock_server, needs, plain_config, provision,
};
pub use verify::checker::{
    Acquisition, CounterResets, Event, Fence, History, Hold, Ledger, Overlap, Stamp, TokenConflict,
    TokenVerdict, Verdict, check, check_tokens,
};
pub use verify::{differential, model, progress, simulation};
