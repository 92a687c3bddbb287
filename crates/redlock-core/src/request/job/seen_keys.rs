//! Tracks the keys of other machines while the votes on a scheduled job are split.
//!
//! Each such key belongs either to a failed attempt, which soon releases it, or to a *winner*: a
//! machine that has got the lock with the vote of a server that no longer answers. The
//! [`Doubt`](super::doubt::Doubt) of the job needs two facts about these keys: when the first of
//! them expires, and whether one is too old to belong to a failed attempt.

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

/// If the remaining TTL of a key differs from the TTL of the job's attempts by less than this, the
/// key counts as just set.
const JUST_SET: Duration = Duration::from_secs(1);

/// The longest time that an attempt of `redlock run` takes with the CLI's default settings. A
/// service has to allow for attempts of this length, because the CLI may compete for the same job.
const ATTEMPT_OF_CLI: Duration = Duration::from_secs(5);

/// A read of a key, which is enqueued just before an attempt. Nobody awaits it: `SeenKeys::record`
/// uses the answers that have arrived by the end of the attempt.
///
/// A denied attempt also reads the key, but only after it has waited for a silent server. By then
/// the key of a winner may have expired, which would look as if a failed attempt had released it.
pub(super) struct Read<'c> {
    group: &'c Group,
    round: Arc<Round>,
    posted_at: Instant,
}

impl<'c> Read<'c> {
    /// Enqueues the read. Returns `None` if only one server votes on the key, because its vote
    /// can't be split.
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
    /// The TTL with which the key was presumably set: the TTL of this job's attempts, or the
    /// longest remaining TTL that was read, if that is longer.
    ttl: Duration,
    age: Duration,
    /// When the key expires. `None` if the key has just been set: if its machine has won, the key
    /// stays for the whole `min_hold`, which is longer than this job retries.
    expiry: Option<Instant>,
    /// True if the holder would have a majority, assuming that all servers that did not vote have
    /// its key too.
    may_have_majority: bool,
}

#[derive(Debug)]
pub(super) struct SeenKeys {
    /// The time to live with which an attempt of this job sets the key.
    ttl: Duration,
    /// The longest time for which a failed attempt of another machine may keep its key before it
    /// releases the key.
    longest_attempt: Duration,
    /// The latest read of each key, by the address of the server.
    keys: HashMap<Key, HashMap<String, SeenKey>>,
}

impl SeenKeys {
    pub(super) fn new(ttl: Duration, config: &Config) -> Self {
        let longest_attempt = config.timing.attempt_deadline().max(ATTEMPT_OF_CLI);
        Self { ttl, longest_attempt, keys: HashMap::new() }
    }

    /// Records the answers to `reads` that have arrived so far.
    pub(super) fn record(&mut self, reads: &[Read<'_>]) {
        // Once a recorded key has reached its expiry, record nothing more. A missing key could then
        // be the expired key of a winner, and must not be taken for a key that a failed attempt has
        // released.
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

    /// True if the keys show a winner: exactly one machine has kept a key for longer than a failed
    /// attempt would, and that machine may have a majority. If two machines have such old keys, at
    /// least one of them has left its key behind without winning, so the age of a key proves
    /// nothing.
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
