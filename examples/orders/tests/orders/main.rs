//! `real_sql` runs the crash test on the example's SQL, and `crashes` on a fake database, which is
//! faster.

mod charging_once;
mod crashes;
mod guide;
mod job;
mod log;
#[cfg(feature = "test-postgres")]
mod postgresql;
mod real_sql;
mod recipes;
mod released;
mod sqlite;
#[allow(dead_code, reason = "only `postgresql` uses all of them")]
#[path = "../../src/statements.rs"]
mod statements;
