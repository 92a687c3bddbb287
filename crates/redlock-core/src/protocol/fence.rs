//! Fencing tokens from counters that only grow.
//!
//! Each server keeps a counter for the key. A token counts once a majority of the servers granted
//! the lock and raised its counter to exactly the token, from a smaller value. Any two such
//! majorities have a server in common. On that server the later lock raised the counter after the
//! earlier lock did, so its token is larger. Clocks matter only for attempts that overlap in time,
//! because the keys of those attempts must not expire too soon.
//!
//! # Why tokens grow
//!
//! Take two attempts A and B that returned, and a server S that granted the lock to both and raised
//! its counter to the token of each. Each `model --mutant` command below runs a model that breaks
//! the rule beside the command, and shows what goes wrong.
//!
//! **S lost nothing between the two raises.** The later raise was to a larger number, so the tokens
//! differ. If B got the lock after A, it set the key on S after A had returned, and raised the
//! counter after that. The token of B is larger, even if B began first.
//!
//! **S lost its data in between.** The quarantine lasted until A had returned or failed. Only then
//! did the *opener*, which is the process that ends the quarantine, read the counters from a
//! majority that had kept them. That majority includes a server that had raised its counter to the
//! token of A. If this server had lost its data too, then by the same argument its counters had
//! begun again at that token or above. So the counters of S began again at the token of A or above,
//! and B raised its counter further.
//!
//! The argument needs each of these conditions:
//!
//! - *Granted.* A server that denied the lock may have raised its counter for B before A had the
//!   lock (`model --mutant M52`, `model --mutant M53`).
//! - *Raised to exactly the token.* If a counter already is at the proposal or above it, another
//!   attempt may have that token or a larger one (`model --mutant M23`, `model --mutant M29`). The
//!   same can happen if raises to two different numbers are counted as one majority
//!   (`model --mutant M28`).
//! - *Lost nothing.* A server that returns to a stale copy of its data keeps the id of its
//!   incarnation. Only the replication id reveals the copy, so that id is compared for votes
//!   (`model --mutant M24`) and for counters that are read (`model --mutant M25`).
//! - *Read after the quarantine.* An attempt that is in flight when a server loses its data may
//!   complete its majority during the quarantine (`model --mutant M21`). The opener therefore first
//!   notes which quarantines are over, then reads all servers, and ends only the quarantines that
//!   it has noted. An opening carries the number of its quarantine, so that a late opening can't
//!   end the next quarantine (`model --mutant M26`).
//! - *A majority that kept its counters.* A server that does not answer may have the only counter
//!   with the token (`model --mutant M18`). A server opens at the largest counter that was read,
//!   and not at a smaller one (`model --mutant M27`) or at zero (`model --mutant M3`). That counter
//!   is at or above the tokens of all keys, so all counters of the server can begin at this one
//!   value.
//!
//! **If a majority lost its data,** only clocks remain. All counters then open at the time of the
//! servers' clocks or at the largest counter that was read. That value is the *floor*, and the
//! locks above it report [`FenceBasis::Clock`]. No server opens below a counter that it still knows
//! itself.
//!
//! - If a server has a floor, its answer to each raise names its incarnation. A server that is
//!   restored from others copies their floor (`model --mutant M32`).
//! - A server counts as lost only if its quarantine was noted as over before the reads. Otherwise
//!   servers that are lost one after another would look like a lost majority
//!   (`model --mutant M31`).
//! - A client that has already got one token above the floor may report [`FenceBasis::Majority`]
//!   for its later tokens. To notice a new floor, the client compares incarnations and not the
//!   values of floors, because a second loss can lead to the same value (`model --mutant M33`).

#![cfg_attr(not(feature = "__verify"), allow(unreachable_pub))]
#![allow(clippy::exhaustive_enums, clippy::exhaustive_structs, reason = "public to checkers only")]

pub use crate::protocol::answer::Counter;
use crate::protocol::voters::Voters;

/// The reason why a fencing token is larger than the tokens of earlier locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum FenceBasis {
    /// A majority of the servers remembers the earlier tokens. This does not depend on any clock.
    Majority,
    /// A majority of the servers is new or lost its data, and the counters began at the time on
    /// their clocks. The token is larger than all tokens before that if the servers' clocks agree
    /// to within half a [`max_ttl`](crate::config::ConfigBuilder::max_ttl).
    ///
    /// New servers that `redlock provision` set up never report this,
    /// because they have no earlier tokens. Their counters also begin at the time on their clocks,
    /// which is above the counters of any servers that they replace.
    Clock,
}

/// Returns whether a majority of the voters raised its counter to a token. `counters` has the
/// results by server. All of them have to be for the same token.
#[must_use]
pub fn is_raised(voters: Voters, counters: impl IntoIterator<Item = (usize, Counter)>) -> bool {
    let raised = counters.into_iter().filter(|(_, one)| matches!(one, Counter::Raised { .. }));
    voters.have_majority(raised.map(|(server, _)| server))
}

/// The largest number of proposals in one search for a fencing token. With the second proposal the
/// client also reads the counters, and from then on it proposes numbers above them. So later
/// proposals fail only if other attempts raise the same counter further in the meantime.
const MAX_RAISES: u32 = 32;

/// The search for a token to which a majority of the servers raises its counters.
#[derive(Debug)]
pub struct TokenSearch {
    voters: Voters,
    token: u64,
    /// The largest number that was proposed, or read from a counter. The next proposal is above it.
    largest: u64,
    raises: u32,
}

/// The next step of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A majority has raised its counters to this token, so the lock can use it.
    Accepted(u64),
    /// The servers that granted the lock have to raise their counters to this number, and to return
    /// their values.
    Raise(u64),
    /// Other locks raised the counters past every proposal.
    Outpaced,
}

impl TokenSearch {
    /// Begins with a token that was already proposed to the voters.
    #[must_use]
    pub fn new(voters: Voters, token: u64) -> Self {
        Self { voters, token, largest: token, raises: 0 }
    }

    /// Records the value of a counter. Later proposals are larger.
    pub fn observe(&mut self, counter: u64) {
        self.largest = self.largest.max(counter);
    }

    /// Accepts the last proposal if a majority in `counters` has raised its counter to it.
    /// Otherwise proposes a larger token, which is at least `fresh()`.
    pub fn next(
        &mut self,
        counters: impl IntoIterator<Item = (usize, Counter)>,
        fresh: impl FnOnce() -> u64,
    ) -> Step {
        if is_raised(self.voters, counters) {
            return Step::Accepted(self.token);
        }
        if self.raises == MAX_RAISES {
            return Step::Outpaced;
        }
        self.raises += 1;
        self.token = fresh().max(self.largest.saturating_add(1));
        self.largest = self.token;
        Step::Raise(self.token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RAISED: Counter = Counter::Raised { by_clock: 0 };
    const BY_CLOCK: Counter = Counter::Raised { by_clock: 7 };

    #[test]
    fn a_token_counts_once_a_majority_raised_its_counter_to_it() {
        let is_raised = |servers: usize, raises: &[Counter]| {
            is_raised(servers.into(), raises.iter().copied().enumerate())
        };

        assert!(is_raised(3, &[RAISED, BY_CLOCK]));
        assert!(is_raised(3, &[RAISED, Counter::NotRaised, RAISED]));
        assert!(!is_raised(3, &[RAISED, Counter::NotRaised, Counter::NotRaised]));
        assert!(!is_raised(3, &[RAISED]));
        assert!(!is_raised(5, &[RAISED, RAISED]));
        assert!(is_raised(1, &[RAISED]));
        assert!(!is_raised(1, &[]));
    }

    #[test]
    fn a_search_proposes_numbers_above_every_counter_that_it_observed() {
        let mut search = TokenSearch::new(3.into(), 5);
        let [behind, raised] =
            [Counter::NotRaised, RAISED].map(|raise| move |server| (server, raise));
        assert_eq!(search.next([raised(0), behind(1), behind(2)], || 7), Step::Raise(7));
        search.observe(20);
        assert_eq!(search.next([0, 1, 2].map(behind), || 8), Step::Raise(21));
        assert_eq!(search.next([0, 1].map(raised), || 9), Step::Accepted(21));
    }

    #[test]
    fn a_search_ends_after_32_proposals() {
        let mut search = TokenSearch::new(1.into(), 5);
        let steps = (0..100).map(|_| search.next([(0, Counter::NotRaised)], || 0));
        assert_eq!(steps.take_while(|step| *step != Step::Outpaced).count(), 32);
    }
}
