//! Locks, where the result depends on this library and not on the kind of server.
#![allow(clippy::unwrap_used, clippy::expect_used, missing_docs)]

mod background_tasks;
mod busy_process;
mod election;
mod faulty_replies;
mod fork;
mod key_reader;
mod last_known_address;
mod maintenance;
mod min_hold;
mod moved_name;
mod other_libraries;
mod own_thread;
mod permit_flood;
mod progress;
mod recipes;
mod release_at_exit;
mod retries;
mod runtimes;
mod server_warnings;
mod settings;
mod slow_process;
mod slow_server;
mod stalls;
mod testkit;
mod unnoticed_losses;
mod unpolled_waiters;
mod virtual_time;
mod wait_queue;
mod watchdog_thread;
