//! What the `redlock` CLI reads from a server. Locks need none of this.

pub(crate) mod key_reader;
pub(crate) mod server_facts;
mod survey;
