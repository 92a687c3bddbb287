//! Requests that end without a stored response, and their recovery.

#[cfg(all(feature = "postgres", feature = "sqlite"))]
mod crashes;
#[cfg(all(feature = "bb8-redis", feature = "postgres", feature = "sqlite"))]
mod damaged_records;
mod failed_writes;
mod interrupted_requests;
mod lock_release;
#[cfg(all(feature = "bb8-redis", feature = "postgres", feature = "sqlite"))]
mod operator_steps;
mod recovery_task;
mod slow_removals;
