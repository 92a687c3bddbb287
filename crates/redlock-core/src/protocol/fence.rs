//! Fencing tokens from counters that only grow.
//!
//! Each server keeps a fencing counter for the key. An attempt proposes a number. That number
//! becomes the lock's fencing token once a majority of the servers has granted the lock, and each
//! of them has raised its counter from a smaller value to exactly that number.
//!
//! Any two such majorities have a server in common. On that server, the later lock raised the
//! counter after the earlier lock did, so the later token is larger. Clocks matter only for
//! attempts that overlap in time, because the keys of those attempts must not expire too soon.
//!
//! For example, suppose that lock A gets the token 7 from servers 1 and 2. A later lock B needs at
//! least one of those two servers for its majority. Both have a counter of at least 7, so the token
//! of B is at least 8.
//!
//! # Why tokens grow
//!
//! Take two successful attempts A and B, and a server S that granted the lock to both and raised
//! its counter to the token of each. There are two cases.
//!
//! **S lost nothing between the two raises.** The later raise was to a larger number, so the tokens
//! differ. If B got the lock after A, then B set the key on S after A had returned, and raised the
//! counter after setting the key. So the token of B is larger, even if attempt B began first.
//!
//! **S lost its data in between.** S was then in quarantine, which lasted until attempt A had
//! returned or failed. Only then did the *supervisor*, the task that ends quarantines, read the
//! counters from a majority that had kept them. That majority overlaps with the majority of A, so
//! it includes a server T that had raised its counter to the token of A. If T had lost its data too
//! at an earlier time, then by the same argument its counters had restarted at the token of A or
//! above. So the counters of S restarted at the token of A or above, and B raised the counter of S
//! further.
//!
//! The argument needs each of the following conditions. Each `model --mutant` command runs a model
//! that breaks the rule beside the command, and shows what goes wrong.
//!
//! - *Only servers that granted the lock count.* A server that denied the lock to B may have raised
//!   its counter for B before A had the lock. Such a raise does not show that the token of B is the
//!   larger one (`model --mutant M52`, `model --mutant M53`).
//! - *The counter was raised to exactly the token.* If a counter is already at or above the
//!   proposed number, another attempt may have that number or a larger one as its token
//!   (`model --mutant M23`, `model --mutant M29`). The same can happen if raises to two different
//!   numbers are counted as one majority (`model --mutant M28`).
//! - *Every loss of data is detected.* If a server goes back to a stale copy of its data, that copy
//!   still has the id of the server's *incarnation*, the period in which it has supposedly lost no
//!   data. Only the replication id reveals that the data is a copy. So the replication id is
//!   checked for votes (`model --mutant M24`) and for reads of the counters (`model --mutant M25`).
//! - *The counters are read after the quarantine.* An attempt that is in flight when a server loses
//!   its data may complete its majority during the quarantine, so an earlier read could miss its
//!   token (`model --mutant M21`). The supervisor therefore first notes which quarantines have
//!   lasted for their full length, then reads all servers, and ends only the quarantines that it
//!   has noted. The command that ends a quarantine carries the number of that quarantine, so that a
//!   delayed command can't end the next quarantine (`model --mutant M26`).
//! - *The counters are read from a majority that kept them.* With fewer servers, the only counter
//!   that still has the token of A may be on a server that did not answer (`model --mutant M18`).
//!   The counters of S restart at the largest counter that was read, and not at a smaller one
//!   (`model --mutant M27`) or at zero (`model --mutant M3`). The largest counter is at or above
//!   the tokens of all keys, so all counters of S can restart at this one value.
//!
//! **If a majority lost its data,** the earlier tokens may be forgotten, and only clocks can keep
//! new tokens above them. All counters then restart at the time on the servers' clocks, or at the
//! largest counter that was read if that is larger. This value is called the *floor*. Locks whose
//! tokens rely on the floor report [`FenceBasis::Clock`]. A server never restarts its counters
//! below a counter value that it still remembers itself.
//!
//! - If a server has a floor, the result of each raise on that server identifies its incarnation,
//!   which tells the client that the token may rely on a clock. A server whose counters are
//!   restored from other servers copies their floor too (`model --mutant M32`).
//! - A server counts towards a majority that lost its data only if the supervisor noted, before
//!   reading the counters, that the server's quarantine had lasted for its full length. Otherwise
//!   servers that lose their data one after another would look like a majority that lost it
//!   together (`model --mutant M31`).
//! - Once a client has got one token above the floor, it may report [`FenceBasis::Majority`] for
//!   its later tokens, because the counters order those tokens. To notice a new floor, the client
//!   compares incarnations and not the values of floors, because a second loss of data can lead to
//!   the same floor (`model --mutant M33`).

#![cfg_attr(not(feature = "__verify"), allow(unreachable_pub))]
#![allow(clippy::exhaustive_enums, clippy::exhaustive_structs, reason = "public to checkers only")]

pub use crate::protocol::answer::Counter;
use crate::protocol::voters::Voters;

/// The reason why a fencing token is larger than the tokens of earlier locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum FenceBasis {
    /// A majority of the servers remembers the earlier tokens, so this token is larger whatever the
    /// clocks say. This is the usual case.
    Majority,
    /// A majority of the servers is new or lost its data, so their fencing counters started from
    /// the time on their clocks. The token is larger than all tokens from before that start,
    /// provided that the servers' clocks agree to within half of
    /// [`max_ttl`](crate::config::ConfigBuilder::max_ttl).
    ///
    /// New servers that were set up with `redlock provision` don't report `Clock`, because they
    /// have no earlier tokens. Their counters also start from the time on their clocks, which is
    /// above the counters of any servers that they replace.
    Clock,
}

/// Returns `true` if a majority of the voters has raised its counter to a proposed token.
/// `counters` has the result of each server's raise, with the server's index. All of these raises
/// must be to the same token.
#[must_use]
pub fn is_raised(voters: Voters, counters: impl IntoIterator<Item = (usize, Counter)>) -> bool {
    let raised = counters.into_iter().filter(|(_, one)| matches!(one, Counter::Raised { .. }));
    voters.have_majority(raised.map(|(server, _)| server))
}

/// The largest number of further proposals after the one that was sent with the acquisition. With
/// each further proposal the client also reads the counters, and its next proposal is above the
/// values that it has read. So that next proposal fails only if other attempts raise the same
/// counter further in the meantime.
const MAX_RAISES: u32 = 32;

/// The search for a fencing token: it proposes larger and larger numbers, until a majority of the
/// servers raises its counters to one of them.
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
    /// The caller has to ask the servers that granted the lock to raise their counters to this
    /// number, and to return the values of those counters.
    Raise(u64),
    /// The search gives up, because other locks raised the counters past every proposal.
    Outpaced,
}

impl TokenSearch {
    /// Begins a search whose first proposal is `token`. The caller has already sent that proposal
    /// to the voters.
    #[must_use]
    pub fn new(voters: Voters, token: u64) -> Self {
        Self { voters, token, largest: token, raises: 0 }
    }

    /// Records the value that was read from a counter, so that later proposals are above it.
    pub fn observe(&mut self, counter: u64) {
        self.largest = self.largest.max(counter);
    }

    /// Returns the next step, given the servers' results for the last proposal in `counters`. If a
    /// majority has raised its counter, that proposal is accepted. Otherwise the search proposes a
    /// larger number, which is at least `fresh()`, or gives up after `MAX_RAISES` such proposals.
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
