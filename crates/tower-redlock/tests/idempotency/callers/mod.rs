//! Whose request a record belongs to.

mod added_callers;
mod changed_ids;
pub(crate) mod default_callers;
mod empty_names;
mod extension_keys;
mod separation;
pub(crate) mod stored;
