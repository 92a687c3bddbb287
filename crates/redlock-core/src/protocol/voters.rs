//! The servers that vote on a lock.
//!
//! Usually one group of servers votes. Further groups vote if the lock has an *alias* (a second
//! Redis key of the same lock, such as the hash of its name), or while a resharding moves its key
//! to another group. The servers of all these groups are numbered consecutively. For example, with
//! two groups of three, the second group has the servers 3 to 5.

#![cfg_attr(not(feature = "__verify"), allow(unreachable_pub))]

use std::mem::replace;

/// The smallest number of servers that is more than half. Any two majorities have a server in
/// common.
pub(crate) const fn majority(servers: usize) -> usize {
    servers / 2 + 1
}

/// The largest number of groups that vote on one lock. During a resharding, the old and the new
/// group vote on the key, and two more groups may vote on its alias.
pub(crate) const MAX_GROUPS: usize = 4;

/// The number of servers that vote on a lock, by group. A majority of each group has to agree.
///
/// While a resharding moves a key to another group, both the old and the new group vote on it. So a
/// process that knows only one of the two groups can't hold the key at the same time as we do. The
/// groups of an alias come after those of its key, and their votes count separately even if they
/// have the same servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Voters {
    /// For each group, the number of its servers plus those of all earlier groups. Unused elements
    /// repeat the total. For example, groups of three and five servers give `[3, 8, 8, 8]`.
    ends: [u32; MAX_GROUPS],
    groups: u8,
    /// How many of the groups vote on the key itself. The remaining groups vote on its alias.
    groups_of_key: u8,
}

impl Voters {
    /// Returns the voters of two groups, with `first` and `second` servers. The servers of the
    /// first group are numbered first.
    pub(crate) const fn of_both(first: usize, second: usize) -> Self {
        let all = (first + second) as u32;
        Self { ends: [first as u32, all, all, all], groups: 2, groups_of_key: 2 }
    }

    /// Returns the voters of a lock with an alias: `self` votes on the key, and `of_alias` on the
    /// alias.
    pub(crate) fn with_alias(self, of_alias: Self) -> Self {
        let mut ends = self.ends;
        for (end, alias_end) in ends.iter_mut().skip(self.groups.into()).zip(of_alias.ends) {
            *end += alias_end;
        }
        let groups = self.groups + of_alias.groups;
        Self { ends, groups, groups_of_key: self.groups }
    }

    pub(crate) const fn count(self) -> usize {
        self.ends[MAX_GROUPS - 1] as usize
    }

    /// The number of servers in each group.
    pub(crate) fn groups(self) -> impl Iterator<Item = usize> {
        let ends = self.ends.into_iter().take(self.groups.into());
        ends.scan(0, |start, end| Some((end - replace(start, end)) as usize))
    }

    /// The number of groups that vote on the key itself. The remaining groups vote on its alias.
    pub(crate) const fn groups_of_key(self) -> usize {
        self.groups_of_key as usize
    }

    /// The index of the group of a server.
    pub(crate) fn group_of(self, server: usize) -> usize {
        let group = self.ends.iter().position(|end| server < *end as usize);
        group.unwrap_or(MAX_GROUPS - 1)
    }

    pub(crate) fn votes_on_alias(self, server: usize) -> bool {
        self.groups > self.groups_of_key && self.group_of(server) >= self.groups_of_key()
    }

    /// True if a single server votes on the key, and also a single server on its alias, if it has
    /// one.
    pub(crate) fn are_single(self) -> bool {
        let keys = if self.groups > self.groups_of_key { 2 } else { 1 };
        self.count() == keys
    }

    /// True if `servers` includes a majority of each group.
    pub(crate) fn have_majority(self, servers: impl IntoIterator<Item = usize>) -> bool {
        let mut counts = [0; MAX_GROUPS];
        for server in servers {
            counts[self.group_of(server)] += 1;
        }
        self.groups().zip(counts).all(|(servers, count)| count >= majority(servers))
    }
}

impl From<usize> for Voters {
    fn from(servers: usize) -> Self {
        Self { ends: [servers as u32; MAX_GROUPS], groups: 1, groups_of_key: 1 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_moves_needs_a_majority_of_each_group() {
        let one = Voters::from(3);
        assert!(one.have_majority([0, 2]) && !one.have_majority([1]));

        let both = Voters::of_both(3, 1);
        assert_eq!(both.count(), 4);
        assert!(both.have_majority([0, 2, 3]));
        assert!(!both.have_majority([0, 1, 2]));
        assert!(!both.have_majority([0, 3]));
    }

    #[test]
    fn the_groups_of_an_alias_follow_those_of_its_key() {
        let one = Voters::from(1);
        let moving = Voters::of_both(3, 5);

        for (of_key, of_alias) in [(one, one), (one, moving), (moving, one), (moving, moving)] {
            let voters = of_key.with_alias(of_alias);

            assert!(voters.groups().eq(of_key.groups().chain(of_alias.groups())), "{voters:?}");
            assert_eq!(voters.count(), of_key.count() + of_alias.count());
            assert_eq!(voters.are_single(), voters.count() == 2);
            for server in 0..voters.count() {
                assert_eq!(voters.votes_on_alias(server), server >= of_key.count());
            }
        }
        assert!(!Voters::of_both(1, 1).are_single());
    }
}
