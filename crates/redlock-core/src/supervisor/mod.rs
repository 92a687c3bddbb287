//! Acts on whole groups of servers: reads their states, ends their quarantines, provisions them,
//! and finishes a resharding.
//!
//! A server that may have lost its data stops voting, and later votes again, in three steps:
//!
//! 1. **The loss is detected.** Each connection compares the server with its server record
//!    ([`quarantine.lua`]), and each batch of votes ends with commands that show whether the data
//!    is still there ([`data_loss_check`]). While no locks are requested, a periodic read of the
//!    server's state notices the loss ([`poll`]).
//! 2. **The server is in quarantine.** It grants no lock until all locks that it may have forgotten
//!    have expired ([`quarantine::report`]).
//! 3. **The quarantine ends.** Each process runs one *supervisor* for each group, which ends
//!    quarantines ([`end_quarantine`]). The supervisor chooses the value at which the server's
//!    fencing counters restart ([`quarantine_end`]), and which configurations the server accepts
//!    during a resharding ([`stage`]). If the supervisor can't end a quarantine, it logs a warning
//!    ([`overdue`]).
//!
//! A server rejects processes whose configuration differs from the one that it has stored. If that
//! server loses its data, a rejected process waits before it stores its own configuration there, so
//! that the accepted processes can store theirs first ([`config_acceptance`]).
//!
//! Operators can let new servers vote without waiting for a quarantine ([`provision`]), and move
//! keys to other groups ([`resharding`]).
//!
//! [`data_loss_check`]: crate::quarantine::data_loss_check
//! [`quarantine::report`]: crate::quarantine::report
//! [`config_acceptance`]: crate::quarantine::config_acceptance
//! [`quarantine_end`]: crate::protocol::quarantine_end
//! [`stage`]: crate::protocol::stage
//! [`quarantine.lua`]: crate::node::redis::scripts::QUARANTINE

pub(crate) mod end_quarantine;
mod overdue;
pub(crate) mod poll;
pub(crate) mod provision;
pub(crate) mod read_states;
pub(crate) mod resharding;
