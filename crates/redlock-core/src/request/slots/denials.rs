//! Reads which slots are held, and builds the error for a request that did not get a slot.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use super::{SlotKey, Slots};
use crate::error::{ErrorKind, LockError};
use crate::group::Group;
use crate::node::round::Round;
use crate::protocol::op::Op;
use crate::protocol::votes::{Majority, ServerAnswer, Tally};
use crate::report::{Holding, ServerReport, Split};
use crate::request::acquisition::Acquisition;
use crate::token::Token;

impl Acquisition<'_> {
    /// Reads the slots `keys` on the servers, records the held ones in `denials`, and returns those
    /// that may be free. Slots on whose state no majority agrees come first. Slots that are known
    /// to be free come last, because `try_each` begins at the end of the list.
    pub(super) async fn read_free<'k>(
        &self,
        keys: Vec<&'k SlotKey>,
        denials: &mut Denials,
    ) -> Vec<&'k SlotKey> {
        let context = self.context;
        let read = |(_, key): &&SlotKey| {
            let (group, full_key) = context.locate(key);
            (group, group.post(Op::Inspect, &full_key, &Token::none()))
        };
        // Collect the rounds first, so that all reads are enqueued before the first answer is
        // awaited.
        let rounds: Vec<_> = keys.iter().map(read).collect();
        // Await them together, so that a slow server costs one deadline for all slots.
        let held = join_all(rounds.iter().map(|(group, round)| is_taken(group, round))).await;
        let mut free = Vec::new();
        for ((slot, (group, round)), held) in keys.into_iter().zip(rounds).zip(held) {
            match held {
                Majority::No => free.push(slot),
                Majority::Undecided => {
                    denials.undecided.push(slot.0);
                    free.insert(0, slot);
                }
                Majority::Yes => {
                    let servers = group.report(&round);
                    denials.add_held(&servers, Holding::of(&servers).free_in);
                }
            }
        }
        free
    }
}

/// Waits until a read shows whether a slot is taken.
///
/// A slot also counts as taken if the servers that answered disagree, and another server has timed
/// out. For example, one of three servers has the key, one does not, and the third is silent. An
/// attempt on that slot would need the vote of the silent server, so trying each such slot would
/// cost another deadline.
async fn is_taken(group: &Group, round: &Arc<Round>) -> Majority {
    let needs_slow_server = |tally: &Tally| {
        tally.has_majority_voted() && tally.answers().contains(&ServerAnswer::TimedOut)
    };
    match group.held(round).await {
        Majority::Undecided if round.inspect(needs_slow_server) => Majority::Yes,
        held => held,
    }
}

/// True if it is worth trying another slot after this error, or the same slot later.
pub(super) fn is_temporary(error: &LockError) -> bool {
    matches!(error.kind(), ErrorKind::Contended | ErrorKind::Unavailable | ErrorKind::Expired)
}

/// Collects the reasons why slots could not be locked, from which the request's error is built.
#[derive(Debug, Default)]
pub(super) struct Denials {
    /// For each held slot, the time until it is free, if that is known.
    held: Vec<Option<Duration>>,
    /// True if the servers have reported any slot as held, which shows that they are available. A
    /// slot that this process holds does not count, because it is denied without asking the
    /// servers.
    voted: bool,
    /// True if any slot has the same holder on a majority of the servers, or is held in this
    /// process.
    has_holder: bool,
    /// The combined split votes of the slots that count as held, but have no holder on a majority
    /// of the servers.
    split: Split,
    /// True if the holder of a slot is unknown, because servers did not answer the read in time.
    has_unidentified_holder: bool,
    /// The last error other than contention, such as an outage.
    failure: Option<LockError>,
    /// True if `failure` concerns all slots, so that trying another slot is pointless.
    pub(super) is_outage: bool,
    /// The numbers of the slots on whose state no majority agreed, for example because their group
    /// of servers is down.
    pub(super) undecided: Vec<u32>,
}

impl Denials {
    pub(super) fn add(&mut self, error: LockError, groups: usize) {
        if error.is_contended() {
            self.has_unidentified_holder |= error.has_unidentified_holder();
            self.add_held(error.servers(), error.retry_after());
        } else {
            self.is_outage = groups == 1 && !error.servers().iter().any(|one| one.is_occupied());
            self.failure = Some(error);
        }
    }

    fn add_held(&mut self, servers: &[ServerReport], free_in: Option<Duration>) {
        self.voted |= !servers.is_empty();
        self.held.push(free_in);
        match Split::of(servers) {
            Some(split) => self.split = self.split.and(split),
            None => self.has_holder = true,
        }
    }

    /// Returns the shortest known time until a slot is free. `ours` is the remaining time of the
    /// slot that this request has just locked.
    pub(super) fn first_free_in(&self, ours: Duration) -> Duration {
        self.held.iter().copied().flatten().fold(ours, Duration::min)
    }

    /// Chooses the error when no slot was acquired. Returns `failure` if there is one, unless the
    /// servers have reported a slot as held, which shows that they are available. A slot that this
    /// process holds is no such evidence, because it is denied without asking the servers.
    ///
    /// In all other cases the error is `Contended`, with the shortest known time until a slot is
    /// free.
    pub(super) fn into_error(self, slots: &Slots) -> LockError {
        match self.failure {
            Some(error) if !self.voted => error,
            _ => {
                let first = self.held.iter().copied().flatten().min();
                LockError::slots_held(self.held.len(), slots.count as usize, first)
                    .with_unidentified_holder(self.has_unidentified_holder && first.is_none())
                    .with_split((!self.has_holder).then_some(self.split))
            }
        }
    }

    /// The error for a writer that has found slots held. A writer needs all slots, so the error's
    /// `retry_after` is the time until the last of them is free.
    pub(super) fn into_error_of_writer(self, slots: &Slots) -> LockError {
        let are_all_known = self.held.iter().all(Option::is_some);
        let last = if are_all_known { self.held.iter().copied().max().flatten() } else { None };
        LockError::slots_held(self.held.len(), slots.count as usize, last)
    }
}
