//! The acquisition of several locks: all of them, or none.
//!
//! A list waits for one key at a time, and tries the keys after it in portions, which takes one round
//! trip for each portion if they are free. It keeps only the keys before a busy one, so all lists wait
//! in the same order and can't deadlock.
//!
//! No such order exists for keys with aliases, because other lists lock the aliases in their own
//! order. So a list with aliases waits only while it holds nothing, although busy keys can starve it.
//! It could deadlock in the order of its names (`model --mutant M154`), and of its hashes (M157).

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
use crate::guards::{Guards, PORTION};
use crate::key::Key;
use crate::lease::LeaseState;
use crate::lock::attempt::AcquireParams;
use crate::lock::fairness::Retry;
use crate::lock::ticket::Ticket;
use crate::telemetry::watched;

/// A list that does not wait takes this many keys one by one. Of two short lists, one then gets all
/// of its keys, and the other takes none that it can't keep.
const ONE_BY_ONE: usize = 16;

/// The shortest time over which lists with aliases spread their next beginnings.
const MIN_SPREAD: Duration = Duration::from_millis(2);

/// The first key that a list has tried in vain.
struct Busy {
    index: usize,
    error: LockError,
}

/// Sorts the keys of a list, so that it locks each key of the servers once. An alias that the list
/// has elsewhere is left out, because the list would otherwise wait for itself.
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
            // The first keys may have been set long ago, while the request waited for the later
            // ones. They then need an extension to last for the TTL that the caller expects.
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
    /// Acquires the keys in their order. After an error, `guards` has those that were acquired.
    async fn acquire_all(
        &self,
        keys: &[Key],
        until: Option<Moment>,
        params: &AcquireParams,
        guards: &mut Guards,
    ) -> Result<(), LockError> {
        let mut locked = 0;
        let mut portion = self.keys_per_portion();
        while let Some(key) = keys.get(locked) {
            guards.add(self.acquire_one(key, params, self.left(until)).await?);
            locked += 1;
            let rest = &keys[locked..];
            if rest.len() > 1 && (locked >= ONE_BY_ONE || !self.is_over(until)) {
                let tried = Box::pin(self.try_keys(rest, portion, params, guards)).await;
                let Err(busy) = tried else { break };
                locked += busy.index;
                // Begin small after a busy key, so that many of them cause few attempts in vain.
                portion = 1;
            }
        }
        Ok(())
    }

    /// Waits for one key, and tries the others. If one of them is busy, this releases all keys, and
    /// begins again with the busy one.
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
        let mut portion = self.keys_per_portion();
        loop {
            guards.add(self.acquire_one(&keys[0], params, self.left(until)).await?);
            let began = context.now();
            let Err(busy) = self.try_keys(&keys[1..], portion, params, guards).await else { break };
            let locked = 1 + busy.index;
            let longest_wait = Retry::new(&context.config, None).longest_wait();
            until.get_or_insert_with(|| context.now() + longest_wait);
            if self.is_over(until) {
                self.acquire_all(&keys[locked..], until, params, guards).await?;
                break;
            }
            replace(guards, Guards::new(Vec::new())).release().await;
            // The keys that were busy come first, so that the next failure comes early.
            keys[..=locked].rotate_right(1);
            portion = 1;
            // Lists that wait for different keys can keep getting one each. So those of one process
            // take turns, and those of several processes get out of step by a random pause.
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

    /// Tries the keys without a wait, and keeps those before the first busy one.
    /// The first `portion` of them are tried together, and each further portion is twice as large.
    async fn try_keys(
        &self,
        keys: &[Key],
        mut portion: usize,
        params: &AcquireParams,
        guards: &mut Guards,
    ) -> Result<(), Busy> {
        let mut locked = 0;
        while locked < keys.len() {
            let together = keys[locked..].iter().take(portion);
            let attempts = together.map(|key| self.acquire_one(key, params, Some(Duration::ZERO)));
            for attempt in join_all(attempts).await {
                guards.add(attempt.map_err(|error| Busy { index: locked, error })?);
                locked += 1;
            }
            portion = self.keys_per_portion().min(2 * portion);
        }
        Ok(())
    }

    /// Acquires one key of the list. A writer gets several guards for it.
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

    /// The rest of a wait that ends at `until`.
    fn left(&self, until: Option<Moment>) -> Option<Duration> {
        until.map(|until| until.since(self.context.now()))
    }

    fn is_over(&self, until: Option<Moment>) -> bool {
        self.left(until) == Some(Duration::ZERO)
    }

    /// How many keys are tried together. The search for a slot may read all slots of its key.
    fn keys_per_portion(&self) -> usize {
        let server_keys = match self.options.sharing {
            Sharing::Exclusive => 1,
            Sharing::Permits(permits) => permits,
            Sharing::Read | Sharing::Write => self.context.config.settings.max_readers + 2,
        };
        (PORTION / server_keys as usize).max(1)
    }

    async fn extend_all(&self, guards: &[Guard], ttl: Duration) -> Result<(), LockError> {
        let renewer = &self.context.renewer;
        for portion in guards.chunks(PORTION) {
            try_join_all(portion.iter().map(|guard| renewer.extend(&guard.lease().0, ttl))).await?;
        }
        Ok(())
    }
}
