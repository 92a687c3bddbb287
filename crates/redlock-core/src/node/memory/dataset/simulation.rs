//! The parts of [`Dataset`] that only simulated servers need: the server record, injected faults,
//! and access to the data for tests.

#[cfg(feature = "__verify")]
use std::time::Duration;

use super::{Counters, Dataset};
#[cfg(feature = "__verify")]
use crate::clock::millis;
#[cfg(feature = "test-util")]
use crate::key::Key;
#[cfg(feature = "test-util")]
use crate::node::memory::expiring::Expiring;
use crate::node::memory::record::{self, Caller, Process, Record, Server};
#[cfg(feature = "test-util")]
use crate::node::memory::record::{ReclaimRule, refusal};
#[cfg(feature = "test-util")]
use crate::node::round::Request;
use crate::protocol::op::Op;
#[cfg(feature = "test-util")]
use crate::protocol::votes::ServerAnswer;
use crate::quarantine::parameters::QuarantineParameters;
#[cfg(feature = "test-util")]
use crate::quarantine::state::Incarnation;
use crate::quarantine::state::State;
#[cfg(feature = "test-util")]
use crate::token::Token;

impl Counters {
    pub(crate) fn highest(&self) -> u64 {
        self.raised.values().copied().max().unwrap_or_default().max(self.value)
    }

    /// Raises each counter that is below `value` to that value.
    pub(crate) fn raise_all(&mut self, value: u64) {
        self.value = self.value.max(value);
        self.raised.retain(|_, raised| *raised > value);
    }
}

impl Dataset {
    /// Runs a command about the state of the server. `micros` is the server's clock.
    pub(crate) fn state(
        &mut self,
        parameters: &QuarantineParameters,
        op: Op,
        micros: u64,
    ) -> State {
        self.call(Caller::without_failovers(parameters, op), micros)
    }

    /// Runs the Rust version of `quarantine.lua` on this data.
    pub(crate) fn call(&mut self, caller: Caller<'_>, micros: u64) -> State {
        let (server, kept) = self.for_script(micros);
        record::call(caller, server, kept)
    }

    /// Returns what the quarantine script works on: the server, and its server record.
    fn for_script(&mut self, micros: u64) -> (Server<'_>, &mut Option<Record>) {
        let run = self.run;
        let replid = self.replid();
        let process = self.process;
        let now = micros / 1_000;
        let counters = &mut self.counters;
        (Server { run, replid, process, now, counters }, &mut self.record)
    }

    /// Restarts the server with its data.
    pub(crate) fn restart(&mut self) {
        self.run += 1;
        self.process = Process::default();
    }

    /// Replaces the data with an older copy, as a failover to a replica and back does.
    pub(crate) fn replace_by(&mut self, older: &Self) {
        let process = Process { role_changes: self.process.role_changes + 1, ..self.process };
        *self = Self { run: self.run, replid: self.replid + 1, process, ..older.clone() };
    }

    /// Deletes all data.
    pub(crate) fn flush(&mut self) {
        let Self { run, replid, process, .. } = *self;
        *self = Self { run, replid, process, ..Self::default() };
    }
}

#[cfg(feature = "test-util")]
impl Dataset {
    /// Runs one call of the quarantine script for the [reclaims](Op::Reclaim) in `requests`, and
    /// returns an answer for each.
    pub(crate) fn reclaim(
        &mut self,
        caller: Caller<'_>,
        requests: &[Request],
        micros: u64,
    ) -> Vec<ServerAnswer> {
        let (server, kept) = self.for_script(micros);
        let rule = record::begin_reclaims(caller, server, kept);
        let answer = |request| match &rule {
            Ok(rule) => self.reclaim_one(*rule, caller.parameters, request, micros / 1_000),
            Err(refusal) => refusal.answer.clone(),
        };
        requests.iter().map(answer).collect()
    }

    fn reclaim_one(
        &mut self,
        rule: ReclaimRule,
        parameters: &QuarantineParameters,
        request: &Request,
        now: u64,
    ) -> ServerAnswer {
        let [has_key, has_copy] = [&self.held, &self.lock_copies].map(|locks| {
            locks.get(&request.key, now).is_some_and(|holder| *holder != request.token)
        });
        let has_other_holder = has_key || (has_copy && rule.has_notice);
        if has_other_holder || rule.is_refused(parameters.leaving_for(request.op), now) {
            return refusal(parameters, "TRYAGAIN it is in quarantine").answer;
        }
        match request.op {
            Op::Reclaim { ttl, .. } if self.notice().is_some() => {
                self.extend_with_copy(request, ttl, now)
            }
            _ => self.run(request, now),
        }
    }

    /// Returns the id of the eviction notice, if the server record has one. The notice says that
    /// the server has evicted keys, so that each lock needs a copy in `lock_copies`.
    fn notice(&self) -> Option<&str> {
        self.record.as_ref()?.notice(self.run).map(|id| &**id)
    }

    /// True if a client that reads the server's state now would store a copy of each lock in
    /// `lock_copies`.
    pub(crate) fn keeps_copies(&self) -> bool {
        self.record.as_ref().is_some_and(|record| record.keeps_copies(self.run))
    }

    /// True if the server may have evicted a lock that has no copy, since the client learned of
    /// `incarnation`. If `incarnation` has an eviction notice to check, that is the case when the
    /// notice has changed. Otherwise it is the case when the count of evicted keys has changed.
    pub(super) fn has_evicted_in(&self, incarnation: &Incarnation) -> bool {
        match incarnation.watched_notice() {
            Some(notice) => self.notice() != Some(notice),
            None => incarnation.evictions.is_some_and(|count| count != self.process.evictions),
        }
    }

    /// Writes the requested lock lifetime into the server record, so that a later quarantine
    /// outlasts such locks. A real connection does that before the votes that need it.
    pub(crate) fn announce(&mut self, parameters: &QuarantineParameters, micros: u64) {
        if let Some(record) = &mut self.record {
            record.announce(parameters.requested_lifetime_ms(), micros / 1_000);
        }
    }

    /// Evicts the keys of all locks, as a full server with the `volatile-ttl` policy does.
    pub(crate) fn evict(&mut self) {
        self.held = Expiring::default();
        self.process.evictions += 1;
    }

    pub(crate) fn process(&mut self) -> &mut Process {
        &mut self.process
    }

    /// Changes the replication id without a loss of data, as a real server does when its first
    /// replica or a backup tool connects.
    pub(crate) fn back_up(&mut self) {
        self.replid += 1;
        self.spoil_history();
    }

    /// Simulates `PSYNC` or `SCRIPT FLUSH`, after which the server can no longer prove that it has
    /// granted no lock since its start.
    pub(crate) fn spoil_history(&mut self) {
        self.process.started = None;
    }

    /// True if the server votes: it has the server record and the counters of an incarnation.
    pub(crate) fn votes(&self) -> bool {
        let replid = self.replid();
        self.counters.id.is_some() && self.record.as_ref().is_some_and(|own| own.votes(&replid))
    }

    /// The held locks with their tokens, including those whose key was evicted and that only have a
    /// copy in `lock_copies`.
    pub(crate) fn holders(&self, micros: u64) -> impl Iterator<Item = (&Key, &Token)> {
        let now = micros / 1_000;
        let evicted =
            self.lock_copies.iter(now).filter(move |(key, _)| self.held.get(key, now).is_none());
        self.held.iter(now).chain(evicted)
    }
}

#[cfg(feature = "__verify")]
impl Dataset {
    /// Sets a key, even if it has another token.
    pub(crate) fn overwrite(
        &mut self,
        Request { key, token, .. }: &Request,
        ttl: Duration,
        now: u64,
    ) {
        self.held.set(key.clone(), token.clone(), now, now.saturating_add(millis(ttl)));
    }

    /// When the last quarantine began, in milliseconds since 1970.
    pub(crate) fn begun(&mut self) -> Option<&mut u64> {
        self.record.as_mut().map(|record| &mut record.begun)
    }

    /// Sets the start time of the server process, so that its quarantine can count from that time.
    pub(crate) fn start_at(&mut self, micros: u64) {
        self.process.started = Some(micros / 1_000);
    }

    /// Returns when the quarantine after an eviction began, or `None` if no such quarantine is
    /// running.
    pub(crate) fn evicted_at(&mut self) -> Option<&mut u64> {
        self.record.as_mut()?.evicted.as_mut()?.quarantine.as_mut()
    }

    pub(crate) fn delete_counters(&mut self) {
        self.counters = Counters::default();
    }

    pub(crate) fn raise_counter(&mut self, value: u64) {
        self.counters.raise(0, value);
    }

    /// Returns the token and the remaining milliseconds of a lock twice: from its key, and from its
    /// copy in `lock_copies`.
    pub(crate) fn key_and_copy(&self, key: &Key, micros: u64) -> [Option<(String, u64)>; 2] {
        let now = micros / 1_000;
        [&self.held, &self.lock_copies]
            .map(|locks| Some((locks.get(key, now)?.to_string(), locks.remaining(key, now)?)))
    }
}
