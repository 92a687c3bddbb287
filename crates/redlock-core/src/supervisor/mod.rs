//! How a server that may have lost its data stops voting, and votes again.
//!
//! 1. **Loss.** A connection compares the server with the server record ([`quarantine.lua`]), and
//!    each batch of votes ends with a report whether the data is still there ([`data_loss_check`]). While
//!    no locks are requested, a periodic read notices a loss ([`poll`]).
//! 2. **Quarantine.** The server grants no lock until all locks that it may have forgotten have
//!    expired ([`quarantine::report`]).
//! 3. **Opening.** One task for each group ends quarantines ([`end_quarantine`]). It decides about the
//!    counters of the server ([`quarantine_end`]), and which configurations it accepts ([`stage`]). It
//!    warns of a quarantine that it can't end ([`overdue`]).
//!
//! Processes with other settings are refused, and do not write their configuration to an empty
//! server before the other processes can ([`config_acceptance`]).
//!
//! Operators can open new servers at once ([`provision`]), and move keys to other groups
//! ([`resharding`]).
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
