//! Checks a recorded history: mutual exclusion of holds, and the order of fencing tokens.

mod history;
mod ledger;
mod tokens;

use std::collections::BTreeMap;

pub use history::{Event, Fence, History, Stamp};
pub use ledger::Ledger;
pub use tokens::{Acquisition, CounterResets, TokenConflict, TokenVerdict, check_tokens};

/// The result of a check for mutual exclusion.
#[derive(Clone, Debug, PartialEq)]
pub struct Verdict {
    /// The number of holds that were checked. Zero holds prove nothing.
    pub holds: usize,
    /// Each hold that began while another hold of the same key lasted.
    pub overlaps: Vec<Overlap>,
}

/// Two holds of one key that overlap.
#[derive(Clone, Debug, PartialEq)]
pub struct Overlap {
    /// The locked key.
    pub key: String,
    /// The earlier hold.
    pub first: Hold,
    /// The hold that began before the earlier one ended.
    pub second: Hold,
}

/// The time in which a client could rely on the lock. It begins when the acquisition returns. It
/// ends when the release is called, or at the end of the last validity that the client read, if
/// that is earlier.
#[derive(Clone, Debug, PartialEq)]
pub struct Hold {
    /// The client that held the lock.
    pub client: String,
    /// The beginning, inclusive.
    pub from: Stamp,
    /// The end, exclusive.
    pub to: Stamp,
}

impl Verdict {
    /// Panics if there was no hold, or if two holds overlapped.
    pub fn assert_exclusive(&self) {
        assert!(self.holds > 0, "the history contains no hold");
        let count = self.overlaps.len();
        let holds = self.holds;
        let shown = &self.overlaps[..count.min(5)];
        assert!(count == 0, "{count} overlaps among {holds} holds, the first ones: {shown:#?}");
    }
}

/// Finds holds of the same key that overlap. A hold that ends at the instant at which the next one
/// begins does not overlap it.
///
/// A release ends the latest earlier acquisition of the key by the same client. A hold without a
/// release ends with its validity, also if its client acquires the key again.
#[must_use]
pub fn check(history: &History) -> Verdict {
    let mut verdict = Verdict { holds: 0, overlaps: Vec::new() };
    for (key, mut holds) in holds(history) {
        holds.sort_by_key(|hold| (hold.from, hold.to));
        verdict.holds += holds.len();
        let mut longest: Option<Hold> = None;
        for hold in holds {
            let Some(on) = &longest else {
                longest = Some(hold);
                continue;
            };
            if hold.from < on.to {
                let key = key.clone();
                let first = on.clone();
                let second = hold.clone();
                verdict.overlaps.push(Overlap { key, first, second });
            }
            if hold.to > on.to {
                longest = Some(hold);
            }
        }
    }
    verdict
}

/// The holds by key. An acquisition that returned after the end of its validity is no hold.
fn holds(history: &History) -> BTreeMap<String, Vec<Hold>> {
    let mut events = history.events();
    // Events of a client in the same instant keep their order: a release may end a hold that began
    // with it, or precede the next one.
    events.sort_by_key(Event::at);
    let mut holds: BTreeMap<String, Vec<Hold>> = BTreeMap::new();
    let mut current: BTreeMap<(String, String), usize> = BTreeMap::new();
    for event in events {
        match event {
            Event::Acquired { key, client, at, until, .. } => {
                let of_key = holds.entry(key.clone()).or_default();
                current.insert((key, client.clone()), of_key.len());
                of_key.push(Hold { client, from: at, to: until });
            }
            Event::Extended { key, client, until, .. } => {
                if let Some(index) = current.get(&(key.clone(), client)) {
                    let of_key = holds.entry(key).or_default();
                    of_key[*index].to = of_key[*index].to.max(until);
                }
            }
            Event::Released { key, client, at } => {
                if let Some(index) = current.remove(&(key.clone(), client)) {
                    let of_key = holds.entry(key).or_default();
                    of_key[index].to = of_key[index].to.min(at);
                }
            }
        }
    }
    for of_key in holds.values_mut() {
        of_key.retain(|hold| hold.from < hold.to);
    }
    holds
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn at(millis: u64) -> Stamp {
        Stamp::default() + Duration::from_millis(millis)
    }

    fn acquired(client: &str, from: u64, until: u64) -> Event {
        let key = "k".to_owned();
        let client = client.to_owned();
        Event::Acquired { key, client, at: at(from), until: at(until), fence: None }
    }

    fn extended(client: &str, when: u64, until: u64) -> Event {
        let key = "k".to_owned();
        let client = client.to_owned();
        Event::Extended { key, client, at: at(when), until: at(until) }
    }

    fn released(client: &str, when: u64) -> Event {
        Event::Released { key: "k".to_owned(), client: client.to_owned(), at: at(when) }
    }

    fn verdict(events: impl IntoIterator<Item = Event>) -> Verdict {
        let history = History::default();
        events.into_iter().for_each(|event| history.record(event));
        check(&history)
    }

    #[test]
    fn consecutive_holds_do_not_overlap() {
        let verdict = verdict([
            acquired("a", 0, 100),
            released("a", 10),
            acquired("b", 20, 120),
            released("b", 30),
        ]);
        assert_eq!(verdict, Verdict { holds: 2, overlaps: vec![] });
        verdict.assert_exclusive();
    }

    #[test]
    fn a_release_in_the_instant_of_its_acquisition_ends_it() {
        let verdict = verdict([
            acquired("a", 0, 100),
            released("a", 10),
            acquired("a", 10, 110),
            released("a", 10),
            acquired("b", 20, 120),
        ]);
        assert_eq!(verdict, Verdict { holds: 2, overlaps: vec![] });
    }

    #[test]
    fn a_hold_inside_another_hold_is_an_overlap() {
        let verdict = verdict([
            acquired("a", 0, 100),
            acquired("b", 20, 120),
            released("b", 30),
            released("a", 40),
        ]);

        assert_eq!(verdict.holds, 2);
        let [overlap] = &verdict.overlaps[..] else { panic!("{verdict:?}") };
        assert_eq!((overlap.first.client.as_str(), overlap.second.client.as_str()), ("a", "b"));
        assert_eq!((overlap.first.to, overlap.second.to), (at(40), at(30)));
    }

    #[test]
    fn a_long_hold_is_compared_with_all_holds_that_begin_during_it() {
        let verdict = verdict([
            acquired("long", 0, 100),
            acquired("short", 10, 20),
            acquired("late", 50, 60),
        ]);
        assert_eq!(verdict.overlaps.len(), 2);
        assert_eq!(verdict.overlaps[1].first.client, "long");
        assert_eq!(verdict.overlaps[1].second.client, "late");
    }

    #[test]
    fn a_hold_that_begins_when_another_ends_does_not_overlap_it() {
        let touching = [acquired("a", 0, 100), released("a", 10), acquired("b", 10, 50)];
        assert_eq!(verdict(touching), Verdict { holds: 2, overlaps: vec![] });
        let expiring = [acquired("a", 0, 10), acquired("b", 10, 50)];
        assert_eq!(verdict(expiring), Verdict { holds: 2, overlaps: vec![] });
    }

    #[test]
    fn a_hold_without_a_release_lasts_until_its_validity_ends() {
        let during = [acquired("dead", 0, 100), acquired("b", 99, 150)];
        assert_eq!(verdict(during).overlaps.len(), 1);
        let after = [acquired("dead", 0, 100), acquired("b", 100, 150)];
        assert_eq!(verdict(after).overlaps, []);
    }

    #[test]
    fn an_extended_hold_lasts_until_its_last_validity_ends() {
        let during = [acquired("a", 0, 100), extended("a", 60, 160), acquired("b", 150, 250)];
        assert_eq!(verdict(during).overlaps.len(), 1);
        let after = [acquired("a", 0, 100), extended("a", 60, 160), acquired("b", 160, 250)];
        assert_eq!(verdict(after).overlaps, []);
    }

    #[test]
    fn an_extension_recorded_after_the_release_does_not_extend_the_hold() {
        let events = [
            acquired("a", 0, 100),
            released("a", 10),
            acquired("b", 20, 50),
            extended("a", 30, 200),
        ];
        assert_eq!(verdict(events).overlaps, []);
    }

    #[test]
    fn a_release_after_the_end_of_the_validity_does_not_prolong_the_hold() {
        let events = [acquired("slow", 0, 10), acquired("b", 20, 50), released("slow", 30)];
        assert_eq!(verdict(events).overlaps, []);
    }

    #[test]
    fn two_overlapping_holds_of_one_client_are_an_overlap() {
        let twice = [acquired("a", 0, 100), acquired("a", 50, 150), released("a", 60)];
        assert_eq!(verdict(twice).overlaps.len(), 1);
    }

    #[test]
    fn holds_of_different_keys_do_not_overlap() {
        let mut other = acquired("b", 5, 50);
        if let Event::Acquired { key, .. } = &mut other {
            "other".clone_into(key);
        }
        assert_eq!(verdict([acquired("a", 0, 100), other]), Verdict { holds: 2, overlaps: vec![] });
    }

    #[test]
    fn an_acquisition_that_returned_after_its_validity_is_no_hold() {
        let events = [acquired("a", 0, 100), acquired("late", 50, 40)];
        assert_eq!(verdict(events), Verdict { holds: 1, overlaps: vec![] });
    }

    #[test]
    #[should_panic(expected = "contains no hold")]
    fn an_empty_history_fails_the_assertion() {
        verdict([]).assert_exclusive();
    }

    #[test]
    #[should_panic(expected = "1 overlaps among 2 holds")]
    fn an_overlap_fails_the_assertion() {
        verdict([acquired("a", 0, 10), acquired("b", 5, 15)]).assert_exclusive();
    }
}
