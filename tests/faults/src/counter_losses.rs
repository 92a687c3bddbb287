//! Records which servers have lost which fencing counters, by reading the servers.
//!
//! A server that lost its data restores its counters before it votes again. If a majority lost a
//! counter at the same time, only clocks order the tokens before and after.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use redis::RedisResult;
use redlock_tests::{Acquisition, CounterResets, Event, Fence, Fleet, History, RedisServer, Stamp};
use serde::Serialize;
use tokio::time::sleep;
use twox_hash::XxHash3_64;

/// Keys with the same remainder share a counter.
const COUNTERS: u64 = 1024;

/// The interval at which a server with missing counters is read. Its counters count as missing
/// until the next read, so tokens of this interval may be excused wrongly.
const LOOK: Duration = Duration::from_millis(50);

/// The periods in which servers lacked counters.
#[derive(Debug)]
pub(crate) struct CounterLosses {
    counters: Vec<u64>,
    servers: Vec<Mutex<ServerLosses>>,
    /// The number of servers in each group.
    group: usize,
}

#[derive(Debug, Default)]
struct ServerLosses {
    /// Missing counters, and when each was lost.
    unknown: BTreeMap<u64, Stamp>,
    /// When each loss began and ended. A read from before the last loss is outdated.
    losses: Vec<(Stamp, Stamp)>,
    /// The number of faults in progress that delete its data.
    losing: usize,
    gaps: Vec<Gap>,
}

/// A period in which a server lacked a counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Gap {
    pub(crate) server: usize,
    pub(crate) counter: u64,
    pub(crate) from: Stamp,
    pub(crate) to: Stamp,
}

/// The counter of a key.
pub(crate) fn counter_of(key: &str) -> u64 {
    XxHash3_64::oneshot(key.as_bytes()) % COUNTERS
}

impl CounterLosses {
    /// Starts with complete counters. Only the counters of these keys matter.
    pub(crate) fn new(servers: usize, keys: impl Iterator<Item = String>) -> Self {
        let mut counters: Vec<u64> = keys.map(|key| counter_of(&key)).collect();
        counters.sort_unstable();
        counters.dedup();
        let all = (0..servers).map(|_| Mutex::default()).collect();
        Self { counters, servers: all, group: servers }
    }

    /// Divides the servers into groups of this size. The second group is new and has no counters.
    pub(crate) fn in_groups_of(self, group: usize) -> Self {
        for server in group..self.servers.len() {
            self.begins_to_lose(server);
            self.has_lost(server);
        }
        Self { group, ..self }
    }

    /// Call it before a server loses its data.
    pub(crate) fn begins_to_lose(&self, server: usize) {
        let mut server = self.servers[server].lock();
        let now = Stamp::now();
        for counter in &self.counters {
            server.unknown.entry(*counter).or_insert(now);
        }
        server.losses.push((now, Stamp::END));
        server.losing += 1;
    }

    /// Call it after a server has lost its data.
    pub(crate) fn has_lost(&self, server: usize) {
        self.has_lost_unnoticed(server, Duration::ZERO);
    }

    /// Call it instead of `has_lost` if the server may go on voting, and its quarantine begins only
    /// `within` this time.
    pub(crate) fn has_lost_unnoticed(&self, server: usize, within: Duration) {
        let mut server = self.servers[server].lock();
        server.losing -= 1;
        if let Some((_, to)) = server.losses.iter_mut().rfind(|(_, to)| *to == Stamp::END) {
            *to = Stamp::now() + within;
        }
    }

    /// Call it after a fault that began at `from`, and may have put a server into quarantine
    /// without a loss of its counters. The server may have opened once in each `quarantine` of that
    /// time, and processes then report the clock again if it has set the counters before.
    pub(crate) fn votes_again(&self, server: usize, from: Stamp, quarantine: Duration) {
        let to = Stamp::now();
        let times = 1 + to.since(from).div_duration_f64(quarantine) as usize;
        self.servers[server].lock().losses.extend(std::iter::repeat_n((from, to), times));
    }

    /// Reads a server repeatedly until its counters are restored.
    pub(crate) async fn watch(&self, fleet: &Fleet, server: usize) {
        loop {
            sleep(LOOK).await;
            // A server with a fault does not answer.
            let _cannot_tell = self.look(fleet, server).await;
        }
    }

    async fn look(&self, fleet: &Fleet, server: usize) -> RedisResult<()> {
        let (losses, unknown) = {
            let server = self.servers[server].lock();
            if server.losing > 0 || server.unknown.is_empty() {
                return Ok(());
            }
            (server.losses.len(), server.unknown.keys().copied().collect::<Vec<_>>())
        };
        if votes(&fleet[server]).await? {
            self.has_counters(server, losses, unknown.into_iter());
        }
        Ok(())
    }

    fn has_counters(&self, number: usize, losses: usize, counters: impl Iterator<Item = u64>) {
        let mut server = self.servers[number].lock();
        if server.losses.len() != losses {
            return;
        }
        let to = Stamp::now();
        for counter in counters {
            if let Some(from) = server.unknown.remove(&counter) {
                server.gaps.push(Gap { server: number, counter, from, to });
            }
        }
    }

    /// All periods in which a server lacked a counter, including present ones.
    pub(crate) fn gaps(&self) -> Vec<Gap> {
        let mut gaps = Vec::new();
        for (number, server) in self.servers.iter().enumerate() {
            let server = server.lock();
            gaps.extend(&server.gaps);
            let open = server.unknown.iter();
            let to = Stamp::END;
            gaps.extend(open.map(|(counter, from)| Gap {
                server: number,
                counter: *counter,
                from: *from,
                to,
            }));
        }
        gaps
    }

    /// The periods in which a majority of a group lacked the counter of a key.
    pub(crate) fn resets(&self, keys: impl Iterator<Item = String>) -> CounterResets {
        let majority = self.group / 2 + 1;
        let mut of_groups: BTreeMap<(u64, usize), Vec<Gap>> = BTreeMap::new();
        for gap in self.gaps() {
            of_groups.entry((gap.counter, gap.server / self.group)).or_default().push(gap);
        }
        let mut of_counters: BTreeMap<u64, Vec<(Stamp, Stamp)>> = BTreeMap::new();
        for ((counter, _), gaps) in of_groups {
            of_counters.entry(counter).or_default().extend(at_once(&gaps, majority));
        }
        let of_key = |key: String| {
            let gaps = of_counters.get(&counter_of(&key)).cloned().unwrap_or_default();
            (key, gaps)
        };
        CounterResets::of(keys.map(of_key))
    }

    /// The locks whose tokens report the clock as their basis without a reason.
    ///
    /// The only reason is that a majority lost the counter. A process reports it at most once for
    /// each server and each period without a loss on that server, because its next token is above
    /// its own last one.
    pub(crate) fn unexplained(
        &self,
        history: &History,
        keys: impl Iterator<Item = String>,
    ) -> Vec<Acquisition> {
        let resets = self.resets(keys);
        let losses: Vec<Vec<(Stamp, Stamp)>> =
            self.servers.iter().map(|server| server.lock().losses.clone()).collect();
        let mut by_clock: BTreeMap<(String, u64), (Stamp, usize)> = BTreeMap::new();
        let mut unexplained = Vec::new();
        let mut events = history.events();
        events.sort_by_key(Event::at);
        for event in events {
            let Event::Acquired { key, client, at: returned, fence: Some(fence), .. } = event
            else {
                continue;
            };
            let Fence { requested, token, by_clock: true } = fence else { continue };
            let process = client.split('/').next().unwrap_or_default().to_owned();
            let (first, count) =
                by_clock.entry((process, counter_of(&key))).or_insert((requested, 0));
            *count += 1;
            // A server may vote until its data is gone, which is some time after the loss began.
            let since = losses.iter().map(|losses| {
                losses.iter().filter(|(from, to)| *from <= returned && *first < *to).count()
            });
            let periods = since.map(|losses| 1 + losses);
            let has_begun = resets.of_key(&key).first().is_some_and(|(from, _)| *from <= returned);
            if !has_begun || *count > periods.sum() {
                let by_clock = true;
                unexplained.push(Acquisition { client, requested, returned, token, by_clock });
            }
        }
        unexplained
    }
}

/// Whether a server votes in the guarded mode. Its counters are complete then.
pub(crate) async fn votes(server: &RedisServer) -> RedisResult<bool> {
    let info: String = server.try_run("INFO replication").await?;
    let replid = info.lines().find_map(|line| line.strip_prefix("master_replid:"));
    let fields: (Option<String>, Option<String>) =
        server.try_run("HMGET {redlock}:node replid id").await?;
    let (Some(kept), Some(id)) = fields else { return Ok(false) };
    let counter: Option<f64> = server.try_run(&format!("ZSCORE {{redlock}}:fence {id}:0")).await?;
    // A record with another replication id is a copy, or was written before a loss.
    Ok(Some(&*kept) == replid.map(str::trim) && counter.is_some())
}

/// The periods in which at least `majority` of the gaps overlap.
fn at_once(gaps: &[Gap], majority: usize) -> Vec<(Stamp, Stamp)> {
    let begin = gaps.iter().map(|gap| (gap.from, false));
    let end = gaps.iter().map(|gap| (gap.to, true));
    let mut turns: Vec<_> = begin.chain(end).collect();
    // Starts sort before ends, so gaps that touch overlap.
    turns.sort_unstable();
    let mut there = 0;
    let mut since = None;
    let mut found = Vec::new();
    for (at, is_end) in turns {
        there = if is_end { there - 1 } else { there + 1 };
        match since {
            None if there >= majority => since = Some(at),
            Some(from) if there < majority => {
                found.push((from, at));
                since = None;
            }
            _ => {}
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use redlock_tests::LONG_TTL;

    use super::*;

    fn at(millis: u64) -> Stamp {
        Stamp::default() + Duration::from_millis(millis)
    }

    #[test]
    fn a_counter_resets_only_while_a_majority_lacks_it() {
        let gap = |server, from, to| Gap { server, counter: 7, from: at(from), to: at(to) };

        assert_eq!(at_once(&[gap(0, 10, 20), gap(1, 30, 40)], 2), []);
        assert_eq!(at_once(&[gap(0, 10, 20), gap(1, 15, 40)], 2), [(at(15), at(20))]);
        assert_eq!(
            at_once(&[gap(0, 10, 20), gap(1, 15, 40), gap(2, 12, 18)], 3),
            [(at(15), at(18))]
        );

        let twice = [gap(0, 10, 50), gap(1, 15, 20), gap(2, 30, 40)];
        assert_eq!(at_once(&twice, 2), [(at(15), at(20)), (at(30), at(40))]);
    }

    #[test]
    fn a_token_ordered_by_the_clock_needs_a_loss_of_a_majority() {
        let unexplained = |lose: &dyn Fn(&CounterLosses)| {
            let counter_losses = CounterLosses::new(3, ["a".to_owned()].into_iter());
            lose(&counter_losses);
            let history = History::default();
            for number in 0..6 {
                let at = Stamp::now();
                let client = format!("c{}/0", number / 5);
                let fence = Some(Fence { requested: at, token: number, by_clock: true });
                history.record(Event::Acquired {
                    key: "a".to_owned(),
                    client,
                    at,
                    until: at,
                    fence,
                });
            }
            counter_losses.unexplained(&history, ["a".to_owned()].into_iter()).len()
        };

        assert_eq!(unexplained(&|_| ()), 6, "nothing was lost");
        assert_eq!(
            unexplained(&|counter_losses| counter_losses.begins_to_lose(0)),
            6,
            "a majority has the counter"
        );

        let majority = |counter_losses: &CounterLosses| {
            (0..2).for_each(|server| counter_losses.begins_to_lose(server));
            (0..2).for_each(|server| counter_losses.has_lost(server));
        };
        assert_eq!(unexplained(&majority), 2, "a process reports it once for each server");

        let under_way = |counter_losses: &CounterLosses| {
            (0..2).for_each(|server| counter_losses.begins_to_lose(server))
        };
        assert_eq!(unexplained(&under_way), 0, "and again after the data is gone");
    }

    /// The unexplained tokens of a process that reports the clock `times` times. It begins `after`
    /// a loss of the only server, whose quarantine begins `within` this time.
    fn unexplained_after_a_loss(within: Duration, after: Duration, times: u64) -> usize {
        let keys = || ["a".to_owned()].into_iter();
        let counter_losses = CounterLosses::new(1, keys());
        counter_losses.begins_to_lose(0);
        counter_losses.has_lost_unnoticed(0, within);
        let at = Stamp::now() + after;
        let history = History::default();
        for token in 0..times {
            let key = "a".to_owned();
            let client = "c0/0".to_owned();
            let fence = Some(Fence { requested: at, token, by_clock: true });
            history.record(Event::Acquired { key, client, at, until: at, fence });
        }
        counter_losses.unexplained(&history, keys()).len()
    }

    #[test]
    fn a_process_may_report_the_clock_before_and_after_a_quarantine_that_begins_late() {
        assert_eq!(unexplained_after_a_loss(LONG_TTL, Duration::ZERO, 2), 0);
    }

    #[test]
    fn a_quarantine_that_begins_late_explains_only_one_more_token_by_the_clock() {
        assert_eq!(unexplained_after_a_loss(LONG_TTL, Duration::ZERO, 5), 3);
    }

    #[test]
    fn a_process_that_begins_after_the_quarantine_may_report_the_clock_only_once() {
        assert_eq!(unexplained_after_a_loss(Duration::ZERO, Duration::ZERO, 2), 1);
        assert_eq!(unexplained_after_a_loss(LONG_TTL, LONG_TTL, 2), 1);
    }

    #[tokio::test]
    async fn a_flushed_server_has_its_counters_again_when_it_votes() {
        let fleet = Fleet::start(1).await;
        let keys = || ["a".to_owned(), "b".to_owned()].into_iter();
        let counter_losses = CounterLosses::new(1, keys());
        let unknown = || counter_losses.gaps().iter().filter(|gap| gap.to == Stamp::END).count();
        assert_eq!(unknown(), 0);
        counter_losses.begins_to_lose(0);
        counter_losses.look(&fleet, 0).await.unwrap();
        counter_losses.has_lost(0);
        counter_losses.look(&fleet, 0).await.unwrap();
        assert_eq!(unknown(), 2, "there is no record");

        let record = async |replid: &str| {
            fleet[0].run(&["HSET", "{redlock}:node", "replid", replid, "id", "7f"]).await;
            counter_losses.look(&fleet, 0).await.unwrap();
        };
        record("another").await;
        assert_eq!(unknown(), 2, "it is a copy");

        let info: String = fleet[0].try_run("INFO replication").await.unwrap();
        let own = info.lines().find_map(|line| line.strip_prefix("master_replid:")).unwrap();
        record(own).await;
        assert_eq!(unknown(), 2, "its counters are gone");

        fleet[0].run(&["ZADD", "{redlock}:fence", "9", "7f:0"]).await;
        counter_losses.look(&fleet, 0).await.unwrap();
        assert_eq!(unknown(), 0);

        counter_losses.begins_to_lose(0);
        assert_eq!(unknown(), 2, "it was lost again");
        assert!(counter_losses.resets(keys()).of_key("a").len() == 2);
    }
}
