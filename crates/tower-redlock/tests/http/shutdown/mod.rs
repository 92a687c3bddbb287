//! The end of a service.

mod serve;
mod shared_redlock;
