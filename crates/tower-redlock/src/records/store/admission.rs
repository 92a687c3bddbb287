//! Admission control: the queue in which new requests wait while the store is busy.
//!
//! A request calls the store three times: to look up its record, to store its in-progress record,
//! and to store its response. Under overload, the lookups of new requests would crowd out the
//! writes, and no request would finish. So concurrent lookups are limited here, and writes go
//! straight to the store.
//!
//! A request is rejected only after it has waited, or if the queue has reached its memory limits.
//! Rejecting earlier would do harm. A short queue would reject bursts that the store can handle.
//! And if requests were rejected whenever the store is slow, the load would swing between too low
//! and too high, because all rejected clients retry as soon as the store has caught up.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use crate::BoxError;
use crate::store_call::{Overloaded, STORE_WAIT, no_answer};

/// A request waits in the queue for at most `WAITS` times [`STORE_WAIT`]. That is as long as the
/// request's three calls to the store may take together. After a longer wait, its client would be
/// about to give up.
const WAITS: u32 = 3;

/// The target latency of a lookup. If lookups take longer, the limit on concurrent lookups is
/// lowered. The target is well below [`STORE_WAIT`], so that the writes of admitted requests do not
/// time out.
const TARGET: Duration = Duration::from_secs(2);

/// This many lookups are added to the concurrency limit that is computed from the latency. So some
/// lookups still run if the store is slow even without load.
const SPARE: usize = 2;

/// The initial limit on concurrent lookups, before any latency was measured.
const FIRST_LIMIT: usize = 16;

/// The maximum number of waiting requests. The only purpose of this limit is to bound the memory.
const MAX_WAITING: usize = 100_000;

/// While the bodies of all waiting requests together exceed this many bytes, only requests with a
/// body of at most [`SMALL_BODY`] may join the queue.
const MAX_WAITING_BYTES: usize = 256 << 20;

/// A body of up to this size is exempt from [`MAX_WAITING_BYTES`], so that large uploads can't keep
/// ordinary payments out of the queue.
const SMALL_BODY: usize = 16 << 10;

/// The queue in which new requests wait while a [`RecordStore`](crate::records::RecordStore) is
/// busy.
///
/// The queue limits how many new requests look up their record at the same time, so that an
/// overloaded store can still complete the requests that are already running. `SqlRecords` and
/// `RedisRecords` each have such a queue. To give your own store one, keep an `Admission` in it,
/// and return a reference from [`RecordStore::admission`](crate::records::RecordStore::admission).
///
/// # How the queue works
///
/// - Each instance of the service runs a limited number of lookups at a time: at most the number of
///   connections in the pool of `SqlRecords`, or 512 with `RedisRecords`. Further requests wait for
///   up to 15 seconds, and then get a 503.
/// - While lookups take more than two seconds, the instance lowers its limit. That happens, for
///   example, if several instances share a busy store. The limit is never lowered below two,
///   however many instances share a slow database.
/// - A retry waits like a new request, even if its response is already stored, because the layer
///   needs the lookup to recognize it as a retry.
/// - If the store is down, requests fail sooner. A waiting request checks every 5 seconds whether
///   any lookup has succeeded in that time. If none has, the request gets its 503 without waiting
///   for the full 15 seconds.
/// - Waiting requests keep their bodies in memory. While those bodies exceed 256 MiB together, the
///   queue accepts only requests with a body of up to 16 KiB. A larger request that would have to
///   wait gets the 503 at once. So a burst of uploads can't keep small requests, such as payments,
///   out of the queue.
/// - A `RedlockLayer` uses no store, so its requests never wait in this queue.
///
/// # The burst after a quarantine
///
/// During a quarantine of the lock servers, each 503 has a `Retry-After` header that points to the
/// end of the quarantine. The rejected clients therefore all return at the same moment, and the
/// queue handles them like any other burst.
///
/// If you have set `IdempotencyLayer::wait`, the service takes longer to catch up, especially if it
/// is already overloaded. A request waits for its lock only after its lookup, so the waiting
/// requests have already passed the queue. When the quarantine ends, they all write to the store at
/// once.
pub struct Admission {
    max_lookups: usize,
    queue: Mutex<Queue>,
}

#[derive(Default)]
struct Queue {
    /// The current limit on concurrent lookups. It adapts to the latency of the store.
    limit: usize,
    /// The number of requests that are admitted and have not finished their lookup.
    running: usize,
    /// The waiting requests, by their sequence number of arrival.
    waiting: BTreeMap<u64, Waiter>,
    /// The total size of the bodies of the waiting requests.
    waiting_bytes: usize,
    arrivals: u64,
    /// How many of the next admissions go to the newest waiter instead of the oldest. The number
    /// grows by one for each waiter that times out or is cancelled. Such waiters show that the
    /// queue is too long, and strict FIFO order would then admit only requests whose clients are
    /// about to give up.
    given_up: usize,
    /// The number of lookups that have succeeded.
    answers: u64,
}

struct Waiter {
    /// Wakes the request when it is admitted. The value is the number of running lookups, including
    /// its own.
    admitted: oneshot::Sender<usize>,
    body_bytes: usize,
}

impl Admission {
    /// Creates a queue that lets up to `max_lookups` requests look up their record at the same
    /// time.
    ///
    /// Pass the number of calls that the store can run at once, such as the size of its pool. Zero
    /// counts as one. Fewer requests are admitted while lookups take more than two seconds.
    #[must_use]
    pub fn new(max_lookups: usize) -> Self {
        let max_lookups = max_lookups.max(1);
        let queue = Queue { limit: max_lookups.min(FIRST_LIMIT), ..Queue::default() };
        Self { max_lookups, queue: Mutex::new(queue) }
    }

    /// Waits until a new request may call the store. `body_bytes` is the size of the body that the
    /// request keeps in memory meanwhile.
    pub(crate) async fn acquire(&self, body_bytes: usize) -> Result<Permit<'_>, BoxError> {
        let (mut permit, mut admitted, mut answers) = {
            let mut queue = self.queue.lock();
            if queue.running < queue.limit {
                queue.running += 1;
                return Ok(Permit::new(self, Stage::Running(queue.running)));
            }
            if !queue.has_room_for(body_bytes) {
                return Err(Overloaded.into());
            }
            let (sender, admitted) = oneshot::channel();
            let arrival = queue.arrivals;
            queue.arrivals += 1;
            queue.waiting.insert(arrival, Waiter { admitted: sender, body_bytes });
            queue.waiting_bytes += body_bytes;
            (Permit::new(self, Stage::Waiting(arrival)), admitted, queue.answers)
        };
        for _ in 0..WAITS {
            if let Ok(running) = timeout(STORE_WAIT, &mut admitted).await {
                permit.stage = Stage::Running(running?);
                permit.since = Instant::now();
                return Ok(permit);
            }
            let earlier = std::mem::replace(&mut answers, self.queue.lock().answers);
            if answers == earlier {
                // No lookup has succeeded during this wait, so report an outage and not overload.
                return Err(no_answer(STORE_WAIT));
            }
        }
        Err(Overloaded.into())
    }
}

impl fmt::Debug for Admission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admission").field("max_lookups", &self.max_lookups).finish_non_exhaustive()
    }
}

/// A request's position in the queue, and then its permission to look up its record. Dropping it
/// admits the next request.
pub(crate) struct Permit<'a> {
    admission: &'a Admission,
    stage: Stage,
    since: Instant,
    is_answered: bool,
}

#[derive(Clone, Copy)]
enum Stage {
    /// The request is waiting, under this key in `Queue::waiting`. If the map does not contain the
    /// key, the request has been admitted, but its future has not been polled since.
    Waiting(u64),
    /// The request is admitted. The value is the number of lookups that were running at its
    /// admission, including its own.
    Running(usize),
}

impl<'a> Permit<'a> {
    fn new(admission: &'a Admission, stage: Stage) -> Self {
        Self { admission, stage, since: Instant::now(), is_answered: false }
    }

    /// Releases the permit after a successful lookup, which may raise the concurrency limit by one.
    pub(crate) fn answered(mut self) {
        self.is_answered = true;
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        let took = self.since.elapsed();
        let mut queue = self.admission.queue.lock();
        match self.stage {
            Stage::Waiting(arrival) => {
                if let Some(waiter) = queue.waiting.remove(&arrival) {
                    queue.waiting_bytes -= waiter.body_bytes;
                    queue.given_up = if queue.waiting.is_empty() { 0 } else { queue.given_up + 1 };
                    return;
                }
            }
            Stage::Running(running) => {
                if self.is_answered {
                    queue.answers += 1;
                    queue.limit = self.admission.max_lookups.min(queue.limit + 1);
                }
                // Lower the limit to the number of concurrent lookups at which a lookup would take
                // `TARGET`. For example, if a lookup took twice `TARGET` while 40 were running,
                // then 20 concurrent lookups would take `TARGET`. A fixed limit such as the pool's
                // size would be too high when other instances load the database too.
                let fit = running as f64 * TARGET.div_duration_f64(took);
                queue.limit = queue.limit.min((fit as usize).saturating_add(SPARE));
            }
        }
        queue.running -= 1;
        queue.admit();
    }
}

impl Queue {
    fn has_room_for(&self, body_bytes: usize) -> bool {
        self.waiting.len() < MAX_WAITING
            && (body_bytes <= SMALL_BODY || self.waiting_bytes <= MAX_WAITING_BYTES)
    }

    fn admit(&mut self) {
        while self.running < self.limit {
            let next = match self.given_up {
                0 => self.waiting.pop_first(),
                _ => self.waiting.pop_last(),
            };
            let Some((_, next)) = next else { break };
            self.waiting_bytes -= next.body_bytes;
            self.given_up = self.given_up.saturating_sub(1);
            self.running += 1;
            // The send fails if the request is being dropped. The drop of its `Permit` then admits
            // the next request.
            let _may_be_gone = next.admitted.send(self.running);
        }
        if self.waiting.is_empty() {
            self.given_up = 0;
        }
    }
}
