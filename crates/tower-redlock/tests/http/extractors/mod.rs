//! Locks that a handler takes by its arguments.

mod axum_arguments;
mod guards;
mod loaded_rows;
mod outcomes;
mod wrappers;
