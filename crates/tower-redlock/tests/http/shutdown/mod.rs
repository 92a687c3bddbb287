//! The end of a service.

mod broken_log;
mod repeated_signals;
mod running_handlers;
mod serve;
mod shared_redlock;
mod transfers;
mod virtual_time;
