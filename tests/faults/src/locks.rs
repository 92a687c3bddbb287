//! Clients that lock in all ways, and record the time in which they rely on each lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fastrand::Rng;
use futures_util::future::join_all;
use redlock_core::fencing::FenceBasis;
use redlock_core::locks::{LeaseState, LostReason, Released, Token};
use redlock_core::{ErrorKind, Guard, Key, Lease, LockError, LockRequest, Redlock};
use redlock_tests::{Event, Fence, History, Stamp};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::Switch;
use super::archive::HISTORY;
use super::processes::{Job, READY};
use super::report::Tally;

/// The label of locks that are left to expire.
pub(crate) const ABANDONED: &str = "abandoned";

/// The key with permits, readers and writers, and the number of holders that may share it.
const SHARED_KEY: &str = "shared";
pub(crate) const HOLDERS: u32 = 2;

/// The key of an election among all clients.
const LEADER: &str = "leader";

/// One of this many tasks uses hot keys only.
const HOT_SHARE: u64 = 4;

/// The interval at which a holder checks its lease.
const LOOK: Duration = Duration::from_millis(10);

/// On a full cache, each client leaves a lock with a new key of this length to expire, at this
/// interval.
const LEFT_KEY_BYTES: usize = 200;
const LEFT_INTERVAL: Duration = Duration::from_millis(25);

/// The outcome of renewed locks that were lost.
pub(crate) const LOST_RENEWED: &str = "renewed and lost";

/// Locks and unlocks until `stop` is set. Returns the outcomes, and the tokens that were handed off
/// and not adopted.
pub(crate) async fn lock(
    redlock: &Redlock,
    job: &Arc<Job>,
    stop: &watch::Sender<bool>,
) -> (Tally, Vec<String>) {
    println!("{READY}");
    let history = job.folder.join(HISTORY).join(&job.name);
    let history = Arc::new(History::to_file(&history).expect("a history"));
    all_clients_ready(job, stop).await;
    let tasks = job.options.tasks;
    let keys = job.options.keys;
    let hot = job.options.hot.unwrap_or(keys).min(keys);
    let had_token_by_clock = Arc::default();
    let holder = |number| Holder {
        redlock: redlock.clone(),
        name: format!("{}/{number}", job.name),
        job: Arc::clone(job),
        history: Arc::clone(&history),
        keys: if number % HOT_SHARE == 0 { hot } else { keys },
        random: Rng::with_seed(job.seed.wrapping_mul(tasks + 1).wrapping_add(number)),
        tally: Tally::default(),
        unadopted: Vec::new(),
        had_token_by_clock: Arc::clone(&had_token_by_clock),
    };
    let holders = (0..tasks).map(|number| tokio::spawn(holder(number).run(stop.subscribe())));
    let mut running: Vec<_> = holders.collect();
    running.push(tokio::spawn(holder(tasks).lead(stop.subscribe())));
    let options = &job.options;
    let has_copies =
        options.full_cache.is_some() && [options.guard, options.eviction_check] == [Switch::On; 2];
    if has_copies && options.may_leave_locks() {
        running.push(tokio::spawn(holder(tasks + 1).leave_copies(stop.subscribe())));
    }
    let mut tally = Tally::default();
    let mut unadopted = Vec::new();
    for task in running {
        let holder = task.await.expect("a holder");
        tally.merge(&holder.tally);
        unadopted.extend(holder.unadopted);
    }
    (tally, unadopted)
}

/// Waits until each of the first clients has begun its history, or until `stop` is set. On a busy
/// machine, the load of early clients would keep the others from getting an answer in time.
async fn all_clients_ready(job: &Job, stop: &watch::Sender<bool>) {
    let ready = || job.folder.join(HISTORY).read_dir().expect("the histories").count();
    while ready() < job.options.clients && !*stop.borrow() {
        sleep(Duration::from_millis(10)).await;
    }
}

struct Holder {
    redlock: Redlock,
    name: String,
    job: Arc<Job>,
    history: Arc<History>,
    /// It locks only this many keys.
    keys: usize,
    random: Rng,
    tally: Tally,
    /// The tokens whose adoption has failed.
    unadopted: Vec<String>,
    /// Whether any task of this process has had a token by the clock.
    had_token_by_clock: Arc<AtomicBool>,
}

impl Holder {
    async fn run(mut self, mut stop: watch::Receiver<bool>) -> Self {
        while !*stop.borrow_and_update() {
            if let Err(error) = self.lock_once(&mut stop).await {
                match error.kind() {
                    // The lock may run out before it is adopted.
                    kind @ (ErrorKind::Lost
                    | ErrorKind::Contended
                    | ErrorKind::Unavailable
                    | ErrorKind::Expired) => self.tally.count(&format!("{kind:?}").to_lowercase()),
                    other => panic!("{other:?}: {error}"),
                }
            }
        }
        self
    }

    async fn lock_once(&mut self, stop: &mut watch::Receiver<bool>) -> Result<(), LockError> {
        let ttl = self.job.options.ttl;
        let hold = self.job.options.hold();
        let sharing = Sharing::choose(&mut self.random);
        let keys: Vec<String> = match sharing {
            Sharing::Exclusive => vec![key(self.random.usize(..self.keys))],
            Sharing::All => (0..3).map(|_| key(self.random.usize(..self.keys))).collect(),
            Sharing::Permit | Sharing::Read | Sharing::Write => vec![SHARED_KEY.to_owned()],
        };
        let abandon = self.job.options.may_leave_locks() && self.chance(0.05);
        let renew = !abandon && self.chance(0.3);
        let wait = 3 * ttl;
        let label = if abandon { ABANDONED } else { self.job.name.as_str() };
        let one = self.redlock.lock(&keys[0]).wait(wait).renew(renew).label(label);
        let all = self.redlock.lock_all(&keys).wait(wait).renew(renew).label(label);
        let impatient = self.chance(0.15);
        let patience = if impatient { self.share_of(hold) } else { Duration::MAX };

        let requested = Stamp::now();
        let acquired = tokio::select! {
            acquired = timeout(patience, sharing.acquire(one, all)) => acquired.ok(),
            _ = stop.wait_for(|stop| *stop) => None,
        };
        let Some(guards) = acquired else {
            self.tally.count("cancelled");
            return Ok(());
        };
        let mut guards = guards?;
        let record = |(position, guard)| {
            self.record_acquired(&sharing.locked_key(position, guard), guard, requested)
        };
        let mut recorded: Vec<RecordedHold> = guards.iter().enumerate().map(record).collect();
        self.tally.count("acquired");
        if self.job.options.early_release && sharing != Sharing::Exclusive {
            // Its history contains no release, so it counts as held.
            drop((guards.pop(), recorded.pop()));
        }
        if abandon {
            let _unused: Vec<Token> = guards.into_iter().map(Guard::into_token).collect();
            self.tally.count("abandoned");
            return Ok(());
        }
        let longest = if renew { 3 * hold } else { hold };
        let until = Instant::now() + self.share_of(longest);
        if !renew && self.chance(0.2) {
            // The recorded end of the validity counts, whether or not the extension succeeds.
            join_all(guards.iter().map(|guard| guard.extend(ttl))).await;
        }
        // A full cache takes no renewed lock away, so its key would stay locked for the rest of the
        // run.
        let would_end = !renew || self.job.options.full_cache.is_none();
        let outstay = would_end && self.job.options.may_leave_locks() && self.chance(0.05);
        let until = (!outstay).then_some(until);
        let holds = guards.iter().zip(&mut recorded);
        let holds = holds.map(|(guard, recorded)| self.hold(guard, recorded, until, stop.clone()));
        if join_all(holds).await.iter().any(Option::is_some) {
            self.tally.count("lost");
            if renew {
                self.tally.count(LOST_RENEWED);
            }
        } else if sharing == Sharing::Exclusive && self.chance(0.1) {
            let until = Instant::now() + self.share_of(hold);
            for guard in guards {
                if self.hold_adopted(guard, until, stop.clone()).await?.is_some() {
                    self.tally.count("lost");
                    self.tally.count(LOST_RENEWED);
                }
            }
        } else if self.random.bool() {
            let released = join_all(guards.into_iter().map(Guard::release)).await;
            if released.contains(&Released::Indeterminate) {
                self.tally.count("unconfirmed")
            } else {
                self.tally.count("released")
            }
        }
        Ok(())
    }

    /// Leaves entries that no release removes, and that fill a server unless they are swept.
    async fn leave_copies(mut self, stop: watch::Receiver<bool>) -> Self {
        while !*stop.borrow() {
            let key = format!("{:0LEFT_KEY_BYTES$}", self.random.u64(..));
            if let Ok(guard) = self.redlock.try_lock(key).renew(false).label(ABANDONED).await {
                let _unused = guard.into_token();
                self.tally.count("left with a key of their own");
            }
            sleep(LEFT_INTERVAL).await;
        }
        self
    }

    /// Stands for election until the load stops, and records the terms.
    async fn lead(mut self, mut stop: watch::Receiver<bool>) -> Self {
        while !*stop.borrow_and_update() {
            let requested = Stamp::now();
            let longest = self.share_of(6 * self.job.options.hold());
            let holder = &self;
            let resigns = longest.as_millis().is_multiple_of(2);
            let election = holder.redlock.election(LEADER).run(|term| async move {
                let recorded = holder.record_acquired(LEADER, &term, requested);
                if holder.job.options.early_release {
                    // Without a release in its history, the term counts until its validity ends.
                    return;
                }
                let mut recorded = RecordedTerm { holder, recorded };
                let until = Instant::now() + longest;
                while Instant::now() < until {
                    sleep(LOOK).await;
                    recorded.look(&term);
                }
                if resigns {
                    drop(recorded);
                    term.resign();
                }
            });
            let led = tokio::select! {
                led = election => Some(led),
                _ = stop.wait_for(|stop| *stop) => None,
            };
            match led {
                Some(Ok(())) => self.tally.count("terms"),
                Some(Err(error)) => panic!("{:?}: {error}", error.kind()),
                None => {}
            }
        }
        self
    }

    fn record_acquired(&self, key: &str, lease: &Lease, requested: Stamp) -> RecordedHold {
        let at = Stamp::now();
        let until = Stamp::of(lease.valid_until());
        let fence = lease.fencing_token().map(|token| Fence {
            requested,
            token: token.get(),
            by_clock: self.reports_clock(lease),
        });
        // A release in the same instant would count for an earlier hold.
        let seen_valid = at + Duration::from_nanos(1);
        let recorded = RecordedHold { key: key.to_owned(), until, seen_valid };
        let key = key.to_owned();
        let client = self.name.clone();
        self.history.record(Event::Acquired { key, client, at, until, fence });
        recorded
    }

    /// Whether the history names the clock as the basis of the token of a lease.
    fn reports_clock(&self, lease: &Lease) -> bool {
        let is_by_clock = lease.fence_basis() == Some(FenceBasis::Clock);
        let had_one = self.had_token_by_clock.fetch_or(is_by_clock, Ordering::Relaxed);
        is_by_clock || (had_one && self.job.options.repeat_clock)
    }

    /// Holds the lock until `until`, until the load stops, or until the lock is lost, and records
    /// the end. Without `until` the lock is held as long as it is valid.
    async fn hold(
        &self,
        guard: &Guard,
        recorded: &mut RecordedHold,
        until: Option<Instant>,
        mut stop: watch::Receiver<bool>,
    ) -> Option<LostReason> {
        loop {
            let next_look = Instant::now() + LOOK;
            let is_last = until.is_some_and(|until| until <= next_look);
            let wake = if is_last { until.unwrap_or(next_look) } else { next_look };
            let stopped = tokio::select! {
                () = sleep_until(wake) => false,
                _ = guard.lost() => false,
                _ = stop.wait_for(|stop| *stop) => true,
            };
            let at = Stamp::now();
            if guard.remaining().is_zero() {
                let reason = match guard.state() {
                    LeaseState::Lost(reason) => Some(reason),
                    _ => None,
                };
                let end = match reason {
                    // The lease may end before the recorded time, if a clock was set forward.
                    Some(LostReason::Expired) => at,
                    // The servers reported the loss, and this task noticed it a little later.
                    _ => recorded.seen_valid,
                };
                self.released(recorded, end);
                return reason;
            }
            recorded.seen_valid = at;
            if stopped || is_last {
                self.released(recorded, at);
                return None;
            }
            self.record_extension(recorded, guard, at);
        }
    }

    /// Adopts a lock whose recorded hold has ended, as another process would, and holds it until
    /// `until`.
    async fn hold_adopted(
        &mut self,
        guard: Guard,
        until: Instant,
        stop: watch::Receiver<bool>,
    ) -> Result<Option<LostReason>, LockError> {
        let key = Sharing::Exclusive.locked_key(0, &guard);
        let requested = Stamp::now();
        let token = guard.into_token();
        let adopted = self.redlock.adopt(&key, &token).await;
        let adopted = adopted.inspect_err(|_| self.unadopted.push(token.to_string()))?;
        let mut recorded = self.record_acquired(&key, &adopted, requested);
        Ok(self.hold(&adopted, &mut recorded, Some(until), stop).await)
    }

    fn record_extension(&self, recorded: &mut RecordedHold, lease: &Lease, at: Stamp) {
        let until = Stamp::of(lease.valid_until());
        if until > recorded.until + Duration::from_millis(1) {
            recorded.until = until;
            let key = recorded.key.clone();
            let client = self.name.clone();
            self.history.record(Event::Extended { key, client, at, until });
        }
    }

    fn released(&self, recorded: &RecordedHold, at: Stamp) {
        let key = recorded.key.clone();
        let client = self.name.clone();
        self.history.record(Event::Released { key, client, at });
    }

    fn chance(&mut self, of: f64) -> bool {
        self.random.f64() < of
    }

    fn share_of(&mut self, duration: Duration) -> Duration {
        duration.mul_f64(self.random.f64())
    }
}

/// Which other holders of its key a lock excludes.
///
/// Each holder has locked its own keys, and these are recorded. The check that no key has two
/// holders therefore also finds a holder without a permit, and a writer beside a reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sharing {
    Exclusive,
    /// Exclusive locks of several keys.
    All,
    Permit,
    Read,
    Write,
}

impl Sharing {
    fn choose(random: &mut Rng) -> Self {
        match random.u8(..40) {
            0..4 => Self::Permit,
            4..8 => Self::Read,
            8..10 => Self::Write,
            // Seldom, because the request blocks its first keys while it waits for the others.
            10 => Self::All,
            _ => Self::Exclusive,
        }
    }

    async fn acquire(
        self,
        one: LockRequest,
        all: LockRequest<Vec<Key>>,
    ) -> Result<Vec<Guard>, LockError> {
        let request = match self {
            Self::Exclusive => one,
            Self::All => return Ok(all.await?.into_iter().collect()),
            Self::Permit => one.permits(HOLDERS),
            Self::Read => one.read(),
            Self::Write => return Ok(one.write().await?.into_iter().collect()),
        };
        Ok(vec![request.await?])
    }

    /// The key that the guard at this position holds. The first guard of a writer holds the writer
    /// key, and the second holds the key itself.
    fn locked_key(self, position: usize, guard: &Guard) -> String {
        let key = String::from_utf8_lossy(guard.key().as_bytes());
        match (self, guard.slot()) {
            (_, Some(slot)) if slot >= HOLDERS => panic!("slot {slot} of {HOLDERS}"),
            (Self::Permit, Some(slot)) => format!("{key}#{slot}"),
            (_, Some(slot)) => format!("{key}#r{slot}"),
            (Self::Write, None) if position == 0 => format!("{key}#w"),
            (_, None) => key.into_owned(),
        }
    }
}

/// The recorded end of a hold.
struct RecordedHold {
    key: String,
    until: Stamp,
    /// The last time at which the lease was checked and valid.
    seen_valid: Stamp,
}

/// A term that is recorded until it is dropped. An election drops the work when the term is lost.
struct RecordedTerm<'h> {
    holder: &'h Holder,
    recorded: RecordedHold,
}

impl RecordedTerm<'_> {
    fn look(&mut self, lease: &Lease) {
        let at = Stamp::now();
        if !lease.remaining().is_zero() {
            self.recorded.seen_valid = at;
            self.holder.record_extension(&mut self.recorded, lease, at);
        }
    }
}

impl Drop for RecordedTerm<'_> {
    fn drop(&mut self) {
        self.holder.released(&self.recorded, self.recorded.seen_valid);
    }
}

pub(crate) fn key(number: usize) -> String {
    format!("key-{number}")
}

/// Whether a recorded key has one holder and no election.
pub(crate) fn is_exclusive(recorded: &str) -> bool {
    recorded.starts_with("key-")
}

/// The names under which locks of so many keys, and of the shared key, are recorded and checked.
pub(crate) fn recorded_keys(keys: usize) -> impl Iterator<Item = String> {
    let shared = (0..HOLDERS).flat_map(|slot| [format!("#{slot}"), format!("#r{slot}")]);
    let shared =
        shared.chain(["#w", ""].map(String::from)).map(|part| SHARED_KEY.to_owned() + &part);
    (0..keys).map(key).chain(shared).chain([LEADER.to_owned()])
}
