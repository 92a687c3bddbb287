//! The worker as real processes, on a real Redis server.

#![cfg(unix)]

mod lasting_failures;
mod messages;
mod provider;
mod shop;
mod signals;
