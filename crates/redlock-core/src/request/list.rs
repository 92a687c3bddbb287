//! Acquires a *list* of keys, as `lock_all` does: either all keys are locked, or none.
//!
//! A list locks its keys in sorted order. It waits for one key at a time, and then tries the
//! following keys in chunks without waiting. If they are free, each chunk takes one round trip. If
//! a key is *busy* (its attempt fails), the list keeps only the keys before it, and waits for the
//! busy key. So a list never waits for a key while it holds a later one, and two lists can't
//! deadlock.
//!
//! Sorting does not help if keys have aliases. An alias is a second Redis key of the same lock,
//! such as the hash of its name, and two hashes can sort in the opposite order of their names. A
//! list that waited in the order of its names could deadlock with a list of the hashes
//! (`model --mutant M154`). In the order of its hashes, it could deadlock with a list of the names
//! (M157). So a list with aliases waits only while it holds no key. The price is that busy keys can
//! starve it.

use std::collections::BTreeSet;
use std::future::{Future, IntoFuture};
use std::mem::replace;
use std::pin::Pin;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use smallvec::SmallVec;
use tokio::time::sleep;

use super::acquire::{asked_now, identity};
use super::options::Sharing;
use super::slots::Slots;
use super::{LockRequest, or_closed};
use crate::clock::Moment;
use crate::error::LockError;
use crate::guard::Guard;
use crate::guards::{CHUNK_LEN, Guards};
use crate::key::Key;
use crate::lease::LeaseState;
use crate::lock::attempt::AcquireParams;
use crate::lock::fairness::Retry;
use crate::lock::ticket::Ticket;
use crate::telemetry::watched;

/// A list that can't wait locks this many keys one by one, before it tries the rest in chunks.
///
/// If two lists tried the same keys all at once, each could get some of them, and both would fail.
/// One by one, the list that loses the first common key stops there, and the other list gets all of
/// its keys.
const ONE_BY_ONE: usize = 16;

/// A list with aliases pauses for a random time before it starts over. The upper bound of that
/// pause is the duration of its last try, but at least `MIN_SPREAD`.
const MIN_SPREAD: Duration = Duration::from_millis(2);

/// The first key that `try_keys` could not lock, with the error of its attempt.
struct Busy {
    index: usize,
    error: LockError,
}

/// Sorts the keys of a list and removes duplicates, so that the list locks each Redis key only
/// once. If the alias of a key is also another key or alias of the list, the key loses its alias,
/// because the list would otherwise wait for its own lock.
pub(super) fn sorted(mut keys: Vec<Key>) -> Vec<Key> {
    keys.sort_unstable_by(|a, b| a.cmp(b).then_with(|| b.alias().cmp(&a.alias())));
    keys.dedup();
    if !has_aliases(&keys) {
        return keys;
    }
    let mut locked: BTreeSet<Key> = keys.iter().cloned().collect();
    let once = |key: Key| match key.alias() {
        Some(alias) if !locked.insert(alias.clone()) => key.without_alias(),
        _ => key,
    };
    keys.into_iter().map(once).collect()
}

fn has_aliases(keys: &[Key]) -> bool {
    keys.iter().any(|key| key.alias().is_some())
}

impl IntoFuture for LockRequest<Vec<Key>> {
    type Output = Result<Guards, LockError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(mut self) -> Self::IntoFuture {
        asked_now(async move {
            self.check()?;
            // While the request waits for its later locks, the locks that it already has must not
            // end. So they are renewed and have no `max_hold`. The caller's own settings for
            // `renew` and `max_hold` apply once all locks are acquired.
            let renews = replace(&mut self.options.renews, true);
            let max_hold = self.options.max_hold.take();
            let (keys, params) = self.checked()?;
            keys.iter().for_each(|key| self.note_name(key));
            let mut guards = Guards::new(Vec::with_capacity(keys.len()));
            let until = self.options.wait.map(|wait| self.context.now() + wait);
            let mut acquired = if keys.len() > 1 && has_aliases(keys) && !self.is_over(until) {
                Box::pin(self.acquire_in_any_order(keys, until, &params, &mut guards)).await
            } else {
                self.acquire_all(keys, until, &params, &mut guards).await
            };
            // If the request had to wait for its later keys, the first keys have used up a part of
            // their TTL. If any lock has less than 90% of its validity left, extend all locks, so
            // that they last for the TTL that the caller expects.
            let nearly_all = self.context.config.drift().validity_of(params.ttl).mul_f64(0.9);
            let has_aged = guards.iter().any(|guard| guard.remaining() < nearly_all);
            let has_min_hold = !self.options.min_hold.is_zero();
            let must_extend = has_min_hold || has_aged;
            for lock in guards.iter().map(|guard| &guard.lease().0) {
                lock.begin_hold(renews, max_hold);
                self.context.renewer.reschedule(lock);
            }
            if acquired.is_ok() && must_extend {
                acquired = self.extend_all(&guards, params.ttl).await;
            }
            // The first locks may have been lost while the request waited for the later ones.
            let lost = guards.iter().find_map(|guard| match guard.state() {
                LeaseState::Lost(reason) => Some(LockError::lost_while_waiting(reason)),
                _ => None,
            });
            if let Some(error) = lost.or_else(|| acquired.err()) {
                guards.release().await;
                return Err(error);
            }
            self.options.renews = renews;
            self.connect_watchdog();
            self.begin_min_hold(&guards).await?;
            Ok(guards)
        })
    }
}

impl LockRequest<Vec<Key>> {
    /// Acquires the keys in sorted order, and adds their locks to `guards`. After an error,
    /// `guards` contains the locks that were acquired so far.
    async fn acquire_all(
        &self,
        keys: &[Key],
        until: Option<Moment>,
        params: &AcquireParams,
        guards: &mut Guards,
    ) -> Result<(), LockError> {
        let mut locked = 0;
        let mut chunk_len = self.keys_per_chunk();
        while let Some(key) = keys.get(locked) {
            guards.add(self.acquire_one(key, params, self.left(until)).await?);
            locked += 1;
            let rest = &keys[locked..];
            if rest.len() > 1 && (locked >= ONE_BY_ONE || !self.is_over(until)) {
                let tried = Box::pin(self.try_keys(rest, chunk_len, params, guards)).await;
                let Err(busy) = tried else { break };
                locked += busy.index;
                // After a busy key, start again with a chunk of one key. The attempts that follow a
                // busy key in its chunk are wasted, so large chunks are costly if many keys are
                // busy.
                chunk_len = 1;
            }
        }
        Ok(())
    }

    /// Acquires a list with aliases. It waits for the first key, and tries the other keys without
    /// waiting. If one of them is busy, it releases all keys, and starts over by waiting for the
    /// busy key.
    async fn acquire_in_any_order(
        &self,
        keys: &[Key],
        mut until: Option<Moment>,
        params: &AcquireParams,
        guards: &mut Guards,
    ) -> Result<(), LockError> {
        let context = &self.context;
        let queue = keys[0].part("of lists");
        let mut turn: Option<Ticket> = None;
        let mut keys = keys.to_vec();
        let mut chunk_len = self.keys_per_chunk();
        loop {
            guards.add(self.acquire_one(&keys[0], params, self.left(until)).await?);
            let began = context.now();
            let Err(busy) = self.try_keys(&keys[1..], chunk_len, params, guards).await else {
                break;
            };
            let locked = 1 + busy.index;
            let longest_wait = Retry::new(&context.config, None).longest_wait();
            until.get_or_insert_with(|| context.now() + longest_wait);
            if self.is_over(until) {
                self.acquire_all(&keys[locked..], until, params, guards).await?;
                break;
            }
            replace(guards, Guards::new(Vec::new())).release().await;
            // Move the busy key to the front. Keys that were busy before are then tried early, so
            // if the next try fails too, it has locked only a few keys.
            keys[..=locked].rotate_right(1);
            chunk_len = 1;
            // Two lists that wait for different keys can livelock: each gets one key, finds the
            // other key busy, and starts over. To prevent that within this process, lists with the
            // same smallest key take turns: only the list that has the ticket of the wait queue
            // `queue` tries again. If that list fails again, it pauses for a random time, to get
            // out of step with the lists of other processes.
            let mut ticket = match turn.take() {
                Some(ticket) => {
                    let spread = context.now().since(began).max(MIN_SPREAD);
                    or_closed(&context.closing, sleep(spread.mul_f64(fastrand::f64()))).await?;
                    ticket
                }
                None => {
                    let waiting = self.acquisition(&queue, params.clone(), self.left(until));
                    waiting.wait_for_ticket(&waiting.retry()).await?
                }
            };
            ticket.failed(&busy.error);
            turn = Some(ticket);
        }
        guards.sort();
        Ok(())
    }

    /// Tries to lock `keys` without waiting, and adds the locks before the first busy key to
    /// `guards`. The keys are tried in chunks. The first chunk has `chunk_len` keys, and each
    /// further chunk is twice as large, up to `keys_per_chunk`.
    async fn try_keys(
        &self,
        keys: &[Key],
        mut chunk_len: usize,
        params: &AcquireParams,
        guards: &mut Guards,
    ) -> Result<(), Busy> {
        let mut locked = 0;
        while locked < keys.len() {
            let together = keys[locked..].iter().take(chunk_len);
            let attempts = together.map(|key| self.acquire_one(key, params, Some(Duration::ZERO)));
            for attempt in join_all(attempts).await {
                guards.add(attempt.map_err(|error| Busy { index: locked, error })?);
                locked += 1;
            }
            chunk_len = self.keys_per_chunk().min(2 * chunk_len);
        }
        Ok(())
    }

    /// Acquires one key of the list. Returns one guard, or for a writer, a guard for each Redis key
    /// that it locks.
    async fn acquire_one(
        &self,
        key: &Key,
        params: &AcquireParams,
        wait: Option<Duration>,
    ) -> Result<SmallVec<Guard, 1>, LockError> {
        let name = self.options.name;
        if self.options.sharing != Sharing::Write {
            let guard = watched(name, self.acquire(key, params.clone(), wait), identity).await?;
            return Ok(SmallVec::from([guard]));
        }
        let slots = Slots::of_readers(key, self.context.config.settings.max_readers);
        let acquisition = self.acquisition(key, params.clone(), wait);
        let acquire = Box::pin(acquisition.run_on_all(&slots));
        Ok(watched(name, acquire, |guards| identity(&guards[0])).await?.into())
    }

    /// Returns the time that is left until `until`, or `None` if the request has no such deadline.
    fn left(&self, until: Option<Moment>) -> Option<Duration> {
        until.map(|until| until.since(self.context.now()))
    }

    fn is_over(&self, until: Option<Moment>) -> bool {
        self.left(until) == Some(Duration::ZERO)
    }

    /// Returns the largest number of keys in one chunk, so that a chunk involves about `CHUNK_LEN`
    /// Redis keys at most. A key with slots counts once for each slot, because the search for a
    /// free slot may read all of them. For example, a chunk has 512 ordinary locks, but only 51
    /// semaphores with 10 permits.
    fn keys_per_chunk(&self) -> usize {
        let server_keys = match self.options.sharing {
            Sharing::Exclusive => 1,
            Sharing::Permits(permits) => permits,
            Sharing::Read | Sharing::Write => self.context.config.settings.max_readers + 2,
        };
        (CHUNK_LEN / server_keys as usize).max(1)
    }

    async fn extend_all(&self, guards: &[Guard], ttl: Duration) -> Result<(), LockError> {
        let renewer = &self.context.renewer;
        for chunk in guards.chunks(CHUNK_LEN) {
            try_join_all(chunk.iter().map(|guard| renewer.extend(&guard.lease().0, ttl))).await?;
        }
        Ok(())
    }
}
