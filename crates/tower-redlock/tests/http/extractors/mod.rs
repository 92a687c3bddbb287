//! Locks that a handler takes by its arguments.

mod axum_arguments;
mod stale_warning;
mod wrappers;
