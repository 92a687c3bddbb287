//! `crash_test` is the file to copy, and `crashes` shows how to use it.

mod crash_test;
mod crashes;
mod readme;
mod sqlite;
mod wrong_handlers;
