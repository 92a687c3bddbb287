//! The tools that the tests of redlock share.
//!
//! - [`testkit`] starts real Redis servers and fake ones, and networks that fail on demand.
//! - [`verify`] checks histories of locks and simulates runs.
//!
//! `tests/README.md` has the map of the tests, and the rules for writing them.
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

#[cfg(doctest)]
mod manual;
pub mod testkit;
pub mod verify;

pub use testkit::{
    Certificates, ClusterOptions, Command, FakeServer, Fleet, HANG, LONG_TTL, Log, Migration,
    Monitor, Optional, PgBouncer, Postgres, PostgresAddress, ProbeResult, Proxy, RedisCluster,
    RedisServer, Reply, Sentinels, ServerOptions, SlowClock, StartError, all_answer, all_vote,
    assert_printed, clean_command, crowd_out_locks, eventually, free_port, frozen, guarded_config,
    in_long_steps_with, in_step_with, keep_copies, lock_server, needs, plain_config, provision,
};
pub use verify::checker::{
    Acquisition, CounterResets, Event, Fence, History, Hold, Ledger, Overlap, Stamp, TokenConflict,
    TokenVerdict, Verdict, check, check_tokens,
};
pub use verify::{differential, progress, simulation};
