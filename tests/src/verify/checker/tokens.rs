//! Checks the order of fencing tokens.

use std::collections::{BTreeMap, HashMap};

use serde::Serialize;

use super::{Event, Fence, History, Stamp};

/// The result of a check of fencing tokens.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TokenVerdict {
    /// The number of acquisitions with a token.
    pub checked: usize,
    /// The number of tokens that only a wall clock ordered.
    pub by_clock: usize,
    /// Pairs of acquisitions of one key with the same token.
    pub duplicates: Vec<TokenConflict>,
    /// Pairs in which the second lock was requested after the first one was acquired, and has the
    /// smaller token.
    pub regressions: Vec<TokenConflict>,
}

/// Two acquisitions of one key whose tokens are not in order.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct TokenConflict {
    /// The locked key.
    pub key: String,
    /// The acquisition that returned first.
    pub first: Acquisition,
    /// The acquisition that returned second.
    pub second: Acquisition,
}

/// A successful acquisition.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Acquisition {
    /// The name of the client.
    pub client: String,
    /// When the lock was requested.
    pub requested: Stamp,
    /// When the acquisition returned.
    pub returned: Stamp,
    /// The fencing token.
    pub token: u64,
    /// Whether only a wall clock orders it after earlier tokens.
    pub by_clock: bool,
}

/// The periods in which the counter of a key restarted, because a majority of the servers had lost
/// it. Only wall clocks order locks that were requested before the end of a period relative to
/// later ones. By default, there are none.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CounterResets(BTreeMap<String, Vec<(Stamp, Stamp)>>);

impl CounterResets {
    /// The periods of each key, in any order.
    #[must_use]
    pub fn of(keys: impl IntoIterator<Item = (String, Vec<(Stamp, Stamp)>)>) -> Self {
        let merged = keys.into_iter().map(|(key, spans)| (key, merged(spans)));
        Self(merged.filter(|(_, spans)| !spans.is_empty()).collect())
    }

    /// The periods of a key, in order.
    #[must_use]
    pub fn of_key(&self, key: &str) -> &[(Stamp, Stamp)] {
        self.0.get(key).map_or(&[], Vec::as_slice)
    }

    /// The locks that report a token ordered by a clock although no counter restarted while they
    /// were requested.
    #[must_use]
    pub fn unexplained(&self, history: &History) -> Vec<Acquisition> {
        let mut unexplained = Vec::new();
        for (key, of_key) in acquisitions(history) {
            let spans = self.of_key(&key);
            unexplained.extend(of_key.into_iter().filter(|acquisition| {
                let span = latest(spans, acquisition.returned);
                acquisition.by_clock && span.is_none_or(|(_, end)| end < acquisition.requested)
            }));
        }
        unexplained
    }
}

/// Finds tokens that were issued twice for a key, and tokens that went backwards: a lock that is
/// requested while another client already has one must get a greater token. Overlap and duration of
/// the holds do not matter.
///
/// Two locks are not compared if the counter of their key restarted between the request of the
/// first and the return of the second.
#[must_use]
pub fn check_tokens(history: &History, resets: &CounterResets) -> TokenVerdict {
    let mut verdict = TokenVerdict::default();
    for (key, by_return) in acquisitions(history) {
        verdict.checked += by_return.len();
        verdict.by_clock += by_return.iter().filter(|acquisition| acquisition.by_clock).count();
        let spans = resets.of_key(&key);
        for order in
            by_return.chunk_by(|a, b| latest(spans, a.returned) == latest(spans, b.returned))
        {
            let reset_end = latest(spans, order[0].returned).map(|(_, end)| end);
            let compared: Vec<_> = order
                .iter()
                .filter(|acquisition| reset_end.is_none_or(|end| end < acquisition.requested))
                .collect();
            verdict.duplicates.extend(duplicates(&key, &compared));
            verdict.regressions.extend(regressions(&key, &compared));
        }
    }
    verdict
}

/// The last period that with_resets at or before `by`.
fn latest(spans: &[(Stamp, Stamp)], by: Stamp) -> Option<(Stamp, Stamp)> {
    let count = spans.partition_point(|(start, _)| *start <= by);
    count.checked_sub(1).map(|last| spans[last])
}

/// The same periods in order. Overlapping periods are merged.
fn merged(mut spans: Vec<(Stamp, Stamp)>) -> Vec<(Stamp, Stamp)> {
    spans.sort_unstable();
    let mut merged: Vec<(Stamp, Stamp)> = Vec::with_capacity(spans.len());
    for (start, end) in spans {
        match merged.last_mut() {
            Some((_, last)) if start <= *last => *last = end.max(*last),
            _ => merged.push((start, end)),
        }
    }
    merged
}

/// The acquisitions by key, in the order in which they returned.
fn acquisitions(history: &History) -> BTreeMap<String, Vec<Acquisition>> {
    let mut by_key: BTreeMap<String, Vec<Acquisition>> = BTreeMap::new();
    for event in history.events() {
        if let Event::Acquired { key, client, at: returned, fence: Some(fence), .. } = event {
            let Fence { requested, token, by_clock } = fence;
            let acquisition = Acquisition { client, requested, returned, token, by_clock };
            by_key.entry(key).or_default().push(acquisition);
        }
    }
    for of_key in by_key.values_mut() {
        of_key.sort_by_key(|acquisition| acquisition.returned);
    }
    by_key
}

fn duplicates(key: &str, by_return: &[&Acquisition]) -> Vec<TokenConflict> {
    let mut last_with: HashMap<u64, &Acquisition> = HashMap::new();
    let mut duplicates = Vec::new();
    for second in by_return {
        if let Some(first) = last_with.insert(second.token, second) {
            duplicates.push(conflict(key, first, second));
        }
    }
    duplicates
}

fn regressions(key: &str, by_return: &[&Acquisition]) -> Vec<TokenConflict> {
    let greatest_so_far = greatest_so_far(by_return);
    let mut regressions = Vec::new();
    for second in by_return {
        let before = by_return.partition_point(|first| first.returned < second.requested);
        if let Some(first) = before.checked_sub(1).map(|last| greatest_so_far[last])
            && first.token > second.token
        {
            regressions.push(conflict(key, first, second));
        }
    }
    regressions
}

fn conflict(key: &str, first: &Acquisition, second: &Acquisition) -> TokenConflict {
    TokenConflict { key: key.to_owned(), first: first.clone(), second: second.clone() }
}

/// For each acquisition, the greatest token up to it.
fn greatest_so_far<'a>(by_return: &[&'a Acquisition]) -> Vec<&'a Acquisition> {
    let mut greatest: Option<&Acquisition> = None;
    let so_far = by_return.iter().map(|next| {
        let greater = greatest.filter(|greatest| greatest.token >= next.token).unwrap_or(next);
        greatest = Some(greater);
        greater
    });
    so_far.collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn at(millis: u64) -> Stamp {
        Stamp::default() + Duration::from_millis(millis)
    }

    /// Each acquisition is (requested, returned, token).
    fn verdict(acquisitions: &[(u64, u64, u64)]) -> (usize, usize, usize) {
        with_resets(acquisitions, &[])
    }

    /// The same, with restarts of the counter.
    fn with_resets(
        acquisitions: &[(u64, u64, u64)],
        spans: &[(u64, u64)],
    ) -> (usize, usize, usize) {
        let spans = spans.iter().map(|(from, to)| (at(*from), at(*to))).collect();
        let resets = CounterResets::of([("k".to_owned(), spans)]);
        let verdict = check_tokens(&history(acquisitions, None), &resets);
        (verdict.checked, verdict.duplicates.len(), verdict.regressions.len())
    }

    /// The acquisitions of one key. `by_clock` is a token that a clock ordered.
    fn history(acquisitions: &[(u64, u64, u64)], by_clock: Option<u64>) -> History {
        let history = History::default();
        for (requested, returned, token) in acquisitions {
            history.record(Event::Acquired {
                key: "k".to_owned(),
                client: "c".to_owned(),
                at: at(*returned),
                until: at(returned + 100),
                fence: Some(Fence {
                    requested: at(*requested),
                    token: *token,
                    by_clock: by_clock == Some(*token),
                }),
            });
        }
        history
    }

    #[test]
    fn growing_tokens_are_in_order() {
        assert_eq!(verdict(&[(0, 10, 1), (20, 30, 2), (40, 50, 7)]), (3, 0, 0));
    }

    #[test]
    fn a_duplicate_token_is_found() {
        assert_eq!(verdict(&[(0, 10, 5), (20, 30, 6), (40, 50, 6)]), (3, 1, 0));
        assert_eq!(verdict(&[(0, 30, 5), (10, 20, 5)]), (2, 1, 0), "also for concurrent requests");
    }

    #[test]
    fn a_smaller_token_is_found_even_many_locks_later() {
        assert_eq!(verdict(&[(0, 10, 9), (20, 30, 8)]), (2, 0, 1));
        let long_after = [(0, 10, 9), (20, 30, 10), (40, 50, 11), (60, 70, 8)];
        assert_eq!(verdict(&long_after), (4, 0, 1));
    }

    #[test]
    fn concurrent_requests_may_get_their_tokens_in_any_order() {
        assert_eq!(verdict(&[(0, 30, 5), (10, 20, 6)]), (2, 0, 0));
        assert_eq!(verdict(&[(0, 20, 6), (20, 30, 5)]), (2, 0, 0), "requested at that instant");
    }

    #[test]
    fn tokens_before_and_after_a_counter_reset_are_not_compared() {
        let history = [(0, 10, 9), (20, 30, 5), (40, 50, 6), (60, 70, 7)];

        assert_eq!(with_resets(&history, &[]), (4, 0, 3));
        assert_eq!(with_resets(&history, &[(12, 15)]), (4, 0, 0));
        assert_eq!(with_resets(&history, &[(32, 35)]), (4, 0, 1), "earlier pairs still count");
        assert_eq!(with_resets(&history, &[(72, 75)]), (4, 0, 3), "a later reset excuses nothing");

        let smaller = [(0, 10, 9), (20, 30, 5), (40, 50, 4)];
        assert_eq!(
            with_resets(&smaller, &[(12, 15)]),
            (3, 0, 1),
            "smaller than the first token after the reset"
        );

        let twice = [(0, 10, 9), (20, 30, 9), (40, 50, 9)];
        assert_eq!(with_resets(&twice, &[(12, 15)]), (3, 1, 0));
    }

    #[test]
    fn tokens_requested_during_a_counter_reset_are_not_compared() {
        let under_way = [(0, 10, 9), (20, 45, 5), (30, 60, 3), (70, 80, 6)];

        assert_eq!(with_resets(&under_way, &[(25, 31)]), (4, 0, 0));
        assert_eq!(
            with_resets(&under_way, &[(25, 29)]),
            (4, 0, 0),
            "requested before the other returned"
        );

        let after = [(0, 10, 9), (20, 25, 5), (30, 60, 3)];
        assert_eq!(with_resets(&after, &[(12, 15)]), (3, 0, 1));
    }

    #[test]
    fn overlapping_counter_resets_are_merged() {
        let history = [(0, 10, 9), (26, 30, 5)];
        assert_eq!(with_resets(&history, &[(20, 28), (12, 25)]), (2, 0, 0));
        assert_eq!(merged(vec![(at(5), at(9)), (at(1), at(6)), (at(20), at(30))]).len(), 2);
    }

    #[test]
    fn a_token_ordered_by_the_clock_without_a_counter_reset_is_unexplained() {
        let history = history(&[(0, 10, 9), (20, 30, 5)], Some(5));
        let resets = |from, to| CounterResets::of([("k".to_owned(), vec![(at(from), at(to))])]);
        assert_eq!(CounterResets::default().unexplained(&history).len(), 1);
        assert_eq!(resets(12, 15).unexplained(&history).len(), 1);
        assert_eq!(resets(12, 25).unexplained(&history).len(), 0);
        assert_eq!(resets(31, 35).unexplained(&history).len(), 1);
    }

    #[test]
    fn tokens_of_different_keys_are_not_compared() {
        let history = History::default();

        for (key, requested) in [("a", 0), ("b", 20)] {
            history.record(Event::Acquired {
                key: key.to_owned(),
                client: "c".to_owned(),
                at: at(requested + 10),
                until: at(100),
                fence: Some(Fence { requested: at(requested), token: 1, by_clock: false }),
            });
        }
        let checked = TokenVerdict { checked: 2, ..TokenVerdict::default() };

        assert_eq!(check_tokens(&history, &CounterResets::default()), checked);
    }

    #[test]
    fn a_history_without_tokens_has_no_checked_tokens() {
        let history = History::default();
        history.acquired("k", "c", at(10));
        assert_eq!(check_tokens(&history, &CounterResets::default()), TokenVerdict::default());
    }
}
