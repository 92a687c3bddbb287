//! The servers that vote on a key: one group, or two while the key moves from one to the other.

#![cfg_attr(not(feature = "__verify"), allow(unreachable_pub))]

/// The smallest number of servers that is more than half. Any two majorities have a server in
/// common.
pub(crate) const fn majority(servers: usize) -> usize {
    servers / 2 + 1
}

/// The number of servers that vote on a key, by group.
///
/// While a key moves to another group, a majority of each group has to agree. Processes that know
/// only one of the groups then can't lock the key at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Voters {
    first: usize,
    /// The number of servers in the second group. It is 0 unless the key moves to another group.
    second: usize,
}

impl Voters {
    /// The servers of two groups. Those of the first group have the smaller numbers.
    pub(crate) const fn of_both(first: usize, second: usize) -> Self {
        Self { first, second }
    }

    pub(crate) const fn count(self) -> usize {
        self.first + self.second
    }

    /// The number of servers in each group.
    pub(crate) fn groups(self) -> impl Iterator<Item = usize> {
        let second = (self.second > 0).then_some(self.second);
        std::iter::once(self.first).chain(second)
    }

    /// The group of a server: 0 or 1.
    pub(crate) const fn group_of(self, server: usize) -> usize {
        if server < self.first { 0 } else { 1 }
    }

    /// Whether a majority of each group is among `servers`.
    pub(crate) fn have_majority(self, servers: impl IntoIterator<Item = usize>) -> bool {
        let mut counts = [0; 2];
        for server in servers {
            counts[self.group_of(server)] += 1;
        }
        self.groups().zip(counts).all(|(servers, count)| count >= majority(servers))
    }
}

impl From<usize> for Voters {
    fn from(servers: usize) -> Self {
        Self { first: servers, second: 0 }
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
}
