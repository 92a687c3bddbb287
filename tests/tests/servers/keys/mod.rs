//! The keys on the servers, and the data of other programs beside them.

mod aliases;
mod deleted_keys;
mod occupied_key_warnings;
mod occupied_keys;
mod read_only_requests;
mod released_data;
mod released_formats;
mod reserved_keys;
