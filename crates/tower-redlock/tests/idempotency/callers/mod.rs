//! Whose request a record belongs to.

mod added_callers;
pub(crate) mod default_callers;
mod empty_names;
mod extension_keys;
mod separation;
mod spellings;
