//! The end of a service.

mod broken_log;
mod repeated_signals;
mod serve;
mod shared_redlock;
mod virtual_time;
