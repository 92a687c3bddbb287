//! Locks that a handler takes by its arguments.

mod axum_arguments;
mod outcomes;
mod stale_warning;
mod wrappers;
