//! The keys that a request locks, and who may share them.

mod hashed_names;
mod key_functions;
mod key_limit;
mod long_lists;
mod mismatched_keys;
mod occupied_keys;
mod order_of_names;
mod path_ids;
mod path_params;
mod path_spellings;
mod permits;
mod readers_and_writers;
mod selected_methods;
mod several_keys;
mod tenants;
