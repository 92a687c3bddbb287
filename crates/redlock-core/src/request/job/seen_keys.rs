//! The keys that have denied a scheduled job: when they expire, and whether one of them is too old
//! for an attempt.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::config::Config;
use crate::group::Group;
use crate::key::Key;
use crate::lock::context::Context;
use crate::node::round::Round;
use crate::protocol::op::Op;
use crate::protocol::votes::majority;
use crate::report::{ServerAnswer, ServerReport};
use crate::token::Token;

/// A key whose remaining time is this close to the TTL of an attempt has just been set.
const JUST_SET: Duration = Duration::from_secs(1);

/// The longest attempt of `redlock run` by default, which may share its job with a service.
const ATTEMPT_OF_CLI: Duration = Duration::from_secs(5);

/// A read of a key that is enqueued just before an attempt, and that nobody waits for.
///
/// A denial shows the key only after the attempt has waited for a silent server. By then the key of
/// a winner may have expired, which would look as if a rival had given up.
pub(super) struct Read<'c> {
    group: &'c Group,
    round: Arc<Round>,
    posted_at: Instant,
}

impl<'c> Read<'c> {
    /// Returns `None` for a key on a single server, which can't hide a winner.
    pub(super) fn post(key: &Key, context: &'c Context) -> Option<Self> {
        let (group, full_key) = context.locate(key);
        if group.voters().are_single() {
            return None;
        }
        let posted_at = Instant::now();
        let round = group.post(Op::Inspect, &full_key, &Token::none());
        Some(Self { group, round, posted_at })
    }
}

/// The key of another machine on one server.
#[derive(Debug)]
struct SeenKey {
    holder: Arc<str>,
    /// The longest time to live that the key has had.
    ttl: Duration,
    age: Duration,
    /// `None` for a key that has just been set. If its machine has won, it stays for a whole hold.
    expiry: Option<Instant>,
    /// Whether the holder has a majority, if the servers without a vote have its key too.
    may_have_majority: bool,
}

#[derive(Debug)]
pub(super) struct SeenKeys {
    /// The time to live with which an attempt of this job sets the key.
    ttl: Duration,
    /// How long an attempt that fails may keep its key.
    longest_attempt: Duration,
    /// The last that was seen of each key on each server.
    keys: HashMap<Key, HashMap<String, SeenKey>>,
}

impl SeenKeys {
    pub(super) fn new(ttl: Duration, config: &Config) -> Self {
        let longest_attempt = config.timing.attempt_deadline().max(ATTEMPT_OF_CLI);
        Self { ttl, longest_attempt, keys: HashMap::new() }
    }

    /// Records the answers that the reads have by now.
    pub(super) fn record(&mut self, reads: &[Read<'_>]) {
        // After an expiry, a missing key no longer shows that it was released.
        if self.first_expiry().is_some_and(|expiry| expiry <= Instant::now()) {
            return;
        }
        for read in reads {
            self.record_one(read);
        }
    }

    fn record_one(&mut self, read: &Read<'_>) {
        let servers = read.group.report(&read.round);
        let seen = self.keys.entry(read.round.request.key.clone()).or_default();
        for report in servers.iter().filter(|report| report.answer.is_vote()) {
            let earlier = seen.remove(&report.server);
            let Some((holder, remaining)) = report.lock() else { continue };
            let earlier_ttl = match earlier {
                Some(earlier) if earlier.holder == *holder => earlier.ttl,
                _ => self.ttl,
            };
            let ttl = earlier_ttl.max(remaining);
            let is_just_set = remaining.abs_diff(self.ttl) < JUST_SET;
            let key = SeenKey {
                holder: Arc::clone(holder),
                ttl,
                age: ttl - remaining,
                expiry: if is_just_set { None } else { read.posted_at.checked_add(remaining) },
                may_have_majority: may_have_majority(holder, &servers),
            };
            seen.insert(report.server.clone(), key);
        }
    }

    pub(super) fn first_expiry(&self) -> Option<Instant> {
        self.keys.values().flat_map(HashMap::values).filter_map(|key| key.expiry).min()
    }

    /// Whether one machine has kept a key for longer than an attempt would. If two machines have
    /// done so, at least one of them has left its key without winning, so age proves nothing.
    pub(super) fn show_winner(&self) -> bool {
        self.keys.values().any(|servers| {
            let mut old = servers.values().filter(|key| key.age >= self.longest_attempt);
            let holders: HashSet<_> = old.clone().map(|key| &key.holder).collect();
            holders.len() == 1 && old.any(|key| key.may_have_majority)
        })
    }
}

fn may_have_majority(holder: &Arc<str>, servers: &[ServerReport]) -> bool {
    let may_have_key = |report: &&ServerReport| match &report.answer {
        ServerAnswer::Held { label, .. } => label.as_ref() == Some(holder),
        answer => !answer.is_vote(),
    };
    servers.iter().filter(may_have_key).count() >= majority(servers.len())
}
