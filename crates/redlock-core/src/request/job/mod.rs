//! Acquires the lock of a *job*, which is a request with the `server_wait` option. Services and
//! `redlock run` both use this code.
//!
//! A job has two separate waits: `server_wait` for unavailable servers, and `wait` for another
//! holder of the key. A job that also has a `min_hold` is a *scheduled job*: all machines request
//! it at about the same time, one of them runs it, and the others skip it. A machine also skips a
//! scheduled job if it can't tell whether another machine has run it. The submodules detect those
//! cases.

mod delay;
mod doubt;
mod seen_keys;
mod sightings;

use std::mem::replace;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use self::delay::{Delay, Obstacle};
use self::doubt::Doubt;
use self::seen_keys::{Read, SeenKeys};
use self::sightings::Sightings;
use super::acquisition::or_closed;
use super::{LockRequest, ReportOutage};
use crate::cause::CauseKind;
use crate::clock::micros;
use crate::error::{ErrorKind, LockError};
use crate::guard::Guard;
use crate::key::Key;
use crate::lock::attempt::AcquireParams;
use crate::panic::try_log;
use crate::quarantine::state::State;
use crate::report::{ServerAnswer, ServerReport};
use crate::telemetry::{note_attempt, shown};

/// How long a job repeats attempts that have no definite result. Attempts fail in this way while
/// connections are still opening, or while machines that started together each get a minority of
/// the votes.
const RETRY_PERIOD: Duration = Duration::from_secs(2);

/// The pause between attempts during an outage. It is short, because the outage can end at any
/// time.
const OUTAGE_PAUSE: Duration = Duration::from_secs(1);

/// A scheduled job on a semaphore reads at most this many slots before each attempt, to limit the
/// cost of a key with many permits. The job does not notice when one of the unread slots expires,
/// and may then lock that slot. This is acceptable, because a job with so many permits is meant to
/// run many times.
const MAX_READ_SLOTS: usize = 8;

/// The result of one or more attempts. After an error in the inner `Result`, the job may try again.
/// An error in the outer `Result` ends all waiting, for example because another machine may have
/// run the job.
type Attempted = Result<Result<Guard, LockError>, LockError>;

/// The state of one request that has the `server_wait` option.
pub(super) struct Job<'r> {
    request: &'r LockRequest,
    key: &'r Key,
    params: AcquireParams,
    delay: Delay,
    sightings: Sightings,
    doubt: Option<Doubt>,
}

impl<'r> Job<'r> {
    pub(super) fn new(request: &'r LockRequest, key: &'r Key, params: AcquireParams) -> Self {
        Self {
            request,
            key,
            params,
            delay: Delay::begin(),
            sightings: Sightings::default(),
            doubt: None,
        }
    }

    /// Locks the key and begins `min_hold`. A scheduled job fails with `Closed` if this process is
    /// stopping, and so leaves the job to other machines.
    pub(super) async fn lock(
        mut self,
        server_wait: Duration,
        report: ReportOutage,
    ) -> Result<Guard, LockError> {
        let LockRequest { context, options, .. } = self.request;
        if !self.is_scheduled() {
            return self.wait_for_both(server_wait, report).await?;
        }
        let guard = tokio::select! {
            biased;
            () = context.jobs_refused() => return Err(self.leave_to_others()),
            locked = self.wait_for_both(server_wait, report) => locked??,
        };
        self.delay.check(options.min_hold)?;
        let lock = &guard.lease().0;
        lock.store_long_hold(options.min_hold).await?;
        // Begin `min_hold` before reading the `finishing_jobs` flag. A concurrent `finish_jobs`
        // then either sees a lock with `min_hold` and waits for this job, or has already set the
        // flag, in which case the job is skipped here.
        //
        // `refuses_jobs` is deliberately not checked again. A process that is stopping but has not
        // called `finish_jobs` yet still runs the job, because other machines may have seen the
        // locked key and skipped the job.
        lock.begin_min_hold(options.min_hold);
        let is_open = if context.finishing_jobs.initialized() {
            Err(self.leave_to_others())
        } else {
            context.check_not_closed()
        };
        is_open.inspect_err(|_| lock.begin_min_hold(Duration::ZERO))?;
        Ok(guard)
    }

    /// Returns the error for a scheduled job that this process skips because it is stopping. The
    /// skip is also logged, because callers usually ignore this error, and there may be no other
    /// instance to run the job.
    fn leave_to_others(&self) -> LockError {
        // A panic of the application's subscriber must not end this task, which may also run the
        // shutdown.
        try_log(|| {
            tracing::info!(
                name = shown(self.request.options.name),
                "this process is stopping, so it skips a scheduled job; check that another \
                 instance runs it"
            );
        });
        LockError::stopping()
    }

    /// True if this is a scheduled job: it has a `min_hold`, so one machine runs it and the other
    /// machines skip it.
    fn is_scheduled(&self) -> bool {
        !self.request.options.min_hold.is_zero()
    }

    fn has_slots(&self) -> bool {
        self.request.slots(self.key).is_some()
    }

    /// Returns the key of the job. If the key has slots, returns the keys of its first `max_slots`
    /// slots instead.
    fn keys(&self, max_slots: usize) -> Vec<Key> {
        match self.request.slots(self.key) {
            Some(slots) => slots.keys_in_order().take(max_slots).collect(),
            None => vec![self.key.clone()],
        }
    }

    async fn wait_for_both(&mut self, mut left: Duration, report: ReportOutage) -> Attempted {
        loop {
            let error = match self.wait_for_holders(&mut left).await? {
                Err(error) if is_outage(&error) && !left.is_zero() => error,
                result => return Ok(result),
            };
            report(&error, left);
            match self.wait_for_servers(&mut left, needs_operator(&error)).await? {
                // The servers are back, but the attempt was denied. Other machines have waited for
                // the servers too, so their attempts may have collided without any machine getting
                // a majority. Try again.
                Err(error) if error.is_contended() => {}
                // The cause of the outage has changed to one that only an operator can fix. The
                // next iteration of the loop reports the new cause.
                Err(error) if is_outage(&error) && !left.is_zero() => {}
                result => return Ok(result),
            }
        }
    }

    /// Retries until a majority of the servers votes, or until `left`, the rest of `server_wait`,
    /// is used up.
    ///
    /// If the cause of the outage changes to one that only an operator can fix, this returns early,
    /// so that the caller can report the new cause. It does not do so if `is_reported` is true,
    /// which means that the caller has already reported such a cause.
    async fn wait_for_servers(&mut self, left: &mut Duration, is_reported: bool) -> Attempted {
        loop {
            let began = Instant::now();
            self.pause(OUTAGE_PAUSE.min(*left)).await?;
            let result = self.attempt(Duration::ZERO).await?;
            *left = left.saturating_sub(began.elapsed());
            let goes_on =
                |error: &LockError| is_outage(error) && (is_reported || !needs_operator(error));
            if left.is_zero() || !result.as_ref().is_err_and(goes_on) {
                return Ok(result);
            }
        }
    }

    /// Tries to lock the key until the servers give a definite answer. If the key is held, this
    /// then waits up to `wait` for the holder to release it. A scheduled job never waits for a
    /// holder.
    async fn wait_for_holders(&mut self, left: &mut Duration) -> Attempted {
        let decided = self.decide(left).await?;
        let wait = self.request.options.wait.filter(|wait| !wait.is_zero() && !self.is_scheduled());
        match (decided, wait) {
            (Err(error), Some(wait)) if error.is_contended() => match self.attempt(wait).await? {
                Err(error) if error.has_unidentified_holder() => self.decide(left).await,
                result => Ok(result),
            },
            (decided, _) => Ok(decided),
        }
    }

    /// Repeats attempts for up to `RETRY_PERIOD`, until one succeeds or has a definite error. There
    /// are two cases in which the attempts continue for longer:
    ///
    /// - If the key is held but the servers were too slow to name its holder, the attempts continue
    ///   for up to `left`, the rest of `server_wait`. The extra time is subtracted from `left`.
    /// - If the votes are split and the job has a [`Doubt`], the doubt decides how long to retry.
    async fn decide(&mut self, left: &mut Duration) -> Attempted {
        let began = Instant::now();
        let mut was_denied = false;
        loop {
            let error = match self.attempt(Duration::ZERO).await? {
                Ok(guard) => return Ok(Ok(guard)),
                Err(error) => error,
            };
            let doubt = if error.is_contended() { self.doubt.as_ref() } else { None };
            if let Some(doubt) = doubt
                && let Some(pause) = doubt.next_pause()?
            {
                self.pause(pause).await?;
                continue;
            }
            let overtime = began.elapsed().checked_sub(RETRY_PERIOD);
            let is_final = match error.kind() {
                _ if error.has_unidentified_holder() => overtime >= Some(*left),
                _ if overtime.is_some() => true,
                // A denial that names a holder is final only the second time. The first one may be
                // misleading: if machines with the same label have each locked the key on one
                // server, they look like one holder with a majority. They release these keys
                // immediately, so the next attempt may succeed.
                ErrorKind::Contended => error.has_holder() && replace(&mut was_denied, true),
                _ => !is_outage(&error) || needs_operator(&error),
            };
            if is_final {
                if let Some(doubt) = doubt.filter(|doubt| doubt.is_serious) {
                    return Err(doubt.error());
                }
                *left = left.saturating_sub(overtime.unwrap_or_default());
                return Ok(Err(error));
            }
            self.pause(Duration::ZERO).await?;
        }
    }

    /// Waits for `pause` plus a random 20 to 100 ms, so that machines that started together do not
    /// retry together.
    async fn pause(&self, pause: Duration) -> Result<(), LockError> {
        let apart = Duration::from_millis(fastrand::u64(20..=100));
        or_closed(&self.request.context.closing, sleep(pause + apart)).await
    }

    async fn attempt(&mut self, wait: Duration) -> Attempted {
        let request = self.request;
        self.delay.count();
        let began = Instant::now();
        let reads = self.post_reads()?;
        let result = request.acquire(self.key, self.params.clone(), Some(wait)).await;
        // The result may come from the wait queue, without an attempt on the servers.
        note_attempt(result.as_ref().err());
        self.update_doubt(result.as_ref().err(), began, &reads);
        if let (Ok(_), Some(doubt)) = (&result, &self.doubt) {
            doubt.check_grant()?;
        }
        if let Err(error) = &result
            && self.is_scheduled()
        {
            let is_in_doubt = self.doubt.as_ref().is_some_and(|doubt| doubt.is_serious);
            let waits_for_slot = error.is_contended() && self.has_slots() && !is_in_doubt;
            let is_delayed = !waits_for_slot && !prevents_all_locks(error);
            self.delay.obstacle = is_delayed.then(|| Obstacle::of(error));
            if error.is_quarantined() {
                let keys = self.keys(usize::MAX);
                if let Some(sighting) = self.sightings.look(&keys, error, &request.context).await {
                    return Err(sighting.into_error());
                }
                if keys.iter().any(|key| self.may_be_evicted(key)) {
                    return Err(LockError::skipped(
                        "a full lock server may have evicted the key of the job",
                    ));
                }
            }
        }
        Ok(result)
    }

    fn post_reads(&self) -> Result<Vec<Read<'r>>, LockError> {
        if !self.is_scheduled() {
            return Ok(Vec::new());
        }
        let context = &self.request.context;
        context.prepare()?;
        Ok(self.keys(MAX_READ_SLOTS).iter().filter_map(|key| Read::post(key, context)).collect())
    }

    /// Updates the [`Doubt`] after an attempt, and records in it the keys that `reads` have seen.
    ///
    /// Only a denial (a `Contended` error) begins or ends a doubt. An outage leaves the doubt in
    /// place, so the keys that were seen before the outage still limit the retries after it.
    fn update_doubt(&mut self, error: Option<&LockError>, began: Instant, reads: &[Read<'_>]) {
        if let Some(denial) = error.filter(|error| error.is_contended()) {
            self.doubt = self.doubt_after(denial, began);
            // If no server has failed, the votes can't hide a machine that has won the lock. If the
            // key is also free again by now, the next attempt may lock it. So don't record the
            // reads, whose expiry times would make the job give up.
            let is_healthy = denial.split().is_some_and(|split| !split.has_failed_server);
            if is_healthy && denial.retry_after() == Some(Duration::ZERO) {
                return;
            }
        }
        if let Some(doubt) = &mut self.doubt {
            doubt.keys.record(reads);
        }
    }

    fn doubt_after(&mut self, denial: &LockError, began: Instant) -> Option<Doubt> {
        let LockRequest { context, options, .. } = self.request;
        // A doubt prolongs the retries. Without `min_hold`, another machine could finish a short
        // job and release its key meanwhile, and a late retry would run the job again. That is
        // acceptable only for a key with slots, which allows several runs anyway.
        if !self.is_scheduled() && !self.has_slots() {
            return None;
        }
        let split = denial.split()?;
        // Only a machine that has won the lock gives the key a TTL above `max_ttl`, when it stores
        // its `min_hold`. So if even one server shows such a TTL, there is no doubt that another
        // machine has the job.
        if context.config.min_hold_exceeds_max_ttl(split.longest_lock) {
            return None;
        }
        let mut doubt = self.doubt.take().unwrap_or_else(|| {
            let keys = SeenKeys::new(self.params.ttl, &context.config);
            Doubt::new(denial, began, options.min_hold, keys)
        });
        let is_changing_hands = self.has_slots() && !split.has_failed_server;
        doubt.is_serious |= self.is_scheduled() && !is_changing_hands;
        doubt.last_denial = denial.shared();
        Some(doubt)
    }

    /// True if a server may have evicted the key after another machine ran the job. No trace of
    /// that run would be left, because a lock that was granted before the server's first eviction
    /// has no eviction-proof copy in the server record.
    fn may_be_evicted(&self, key: &Key) -> bool {
        let (group, _) = self.request.context.locate(key);
        // Look back two quarantine lengths, because the fencing counters show only roughly when the
        // last lock was granted.
        let recent = micros(self.request.context.config.quarantine()).saturating_mul(2);
        let since = group.states().proposals().clock().saturating_sub(recent);
        group.reports().iter().flatten().any(|report| match &report.state {
            State::Quarantined(quarantine) => quarantine.may_have_evicted_lock_since(since),
            State::Voting(_) | State::Refused(_) => false,
        })
    }
}

/// True if too few servers have voted in time, and the cause is one that may go away while the job
/// waits.
fn is_outage(error: &LockError) -> bool {
    matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Expired)
        && !has_majority_with(error, is_hopeless)
}

/// True if waiting can't help: the URL or the settings of this process are wrong, or the server is
/// not Redis or is unsuitable for locks. Any other cause may still be fixed while the job waits.
/// For example, a missing ACL user may be created just after its server starts.
fn is_hopeless(cause: CauseKind) -> bool {
    matches!(
        cause,
        CauseKind::WrongUrl
            | CauseKind::Database
            | CauseKind::OtherSettings
            | CauseKind::OldEpoch
            | CauseKind::NotRedis
            | CauseKind::Unsuitable
    )
}

/// True if a majority of the servers fails for a reason that lasts until an operator changes a
/// setting, such as a wrong password.
fn needs_operator(error: &LockError) -> bool {
    has_majority_with(error, CauseKind::is_permanent)
}

fn has_majority_with(error: &LockError, has_cause: fn(CauseKind) -> bool) -> bool {
    let servers = error.servers();
    let causes = servers.iter().filter_map(ServerReport::cause);
    causes.filter(|cause| has_cause(*cause)).count() > servers.len() / 2
}

/// True if at least half of the servers are in quarantine, so that no machine can get a majority.
fn prevents_all_locks(error: &LockError) -> bool {
    let servers = error.servers();
    let is_quarantined =
        |server: &&ServerReport| matches!(server.answer, ServerAnswer::Quarantined { .. });
    error.is_quarantined() && 2 * servers.iter().filter(is_quarantined).count() >= servers.len()
}
