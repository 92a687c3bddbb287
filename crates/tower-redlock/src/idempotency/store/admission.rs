//! The queue of new requests in front of a store.
//!
//! A request calls the store three times: for its lookup, its attempt and its response. If all calls shared one queue, the
//! lookups would use up an overloaded store, and the attempts after them would time out. So only the lookup waits here,
//! and the queue of the store itself stays short.
//!
//! Apart from the bounds on memory, only a request that has waited is refused. A short queue would refuse bursts that the store can
//! finish, and a rule that refuses while the store is slow lets all retries in whenever the store has caught up.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use crate::BoxError;
use crate::rejection::Overloaded;
use crate::store_call::{STORE_WAIT, no_answer};

/// A request waits for this many periods of [`STORE_WAIT`], as long as its three calls may wait in the store. A longer
/// wait would admit requests whose clients are about to leave.
const WAITS: u32 = 3;

/// The time that a lookup should take at most. It leaves the later calls room below [`STORE_WAIT`].
const TARGET: Duration = Duration::from_secs(2);

/// The lookups that may run beyond those that fit into [`TARGET`]. They keep a store in use that is slow for other
/// reasons.
const SPARE: usize = 2;

/// The limit before the store has answered.
const FIRST_LIMIT: usize = 16;

/// The most waiting requests. It only bounds the memory.
const MAX_WAITING: usize = 100_000;

/// While the bodies of the waiting requests are larger than this together, only small requests may join them.
const MAX_WAITING_BYTES: usize = 256 << 20;

/// The largest body of a small request. Uploads that fill the queue must not keep ordinary payments out.
const SMALL_BODY: usize = 16 << 10;

/// The queue in which new requests wait while a [`RecordStore`](crate::idempotency::RecordStore) is busy.
///
/// It lets an [overloaded](crate::guide::overload) store finish the requests that it has begun. `SqlRecords` and
/// `RedisRecords` have such a queue. To give your own store one, keep an `Admission` in it, and return that from
/// [`RecordStore::admission`](crate::idempotency::RecordStore::admission).
pub struct Admission {
    max_lookups: usize,
    queue: Mutex<Queue>,
}

#[derive(Default)]
struct Queue {
    /// The number of requests that may have a turn at present.
    limit: usize,
    /// The number of requests that have one.
    running: usize,
    /// By the order of arrival.
    waiting: BTreeMap<u64, Waiter>,
    /// The size of their bodies together.
    waiting_bytes: usize,
    arrivals: u64,
    /// For each request that has given up, the newest one goes first once. Otherwise a long queue would only admit
    /// requests whose clients are about to leave.
    given_up: usize,
    /// The number of lookups that have succeeded.
    answers: u64,
}

struct Waiter {
    /// The request gets the number of turns, including its own.
    admitted: oneshot::Sender<usize>,
    body_bytes: usize,
}

impl Admission {
    /// Creates a queue that lets up to `max_lookups` requests look up their record at the same time, and at least one.
    /// Pass the number of calls that the store can run at once, such as the size of its pool. Fewer requests are
    /// admitted while lookups take more than two seconds.
    #[must_use]
    pub fn new(max_lookups: usize) -> Self {
        let max_lookups = max_lookups.max(1);
        let queue = Queue { limit: max_lookups.min(FIRST_LIMIT), ..Queue::default() };
        Self { max_lookups, queue: Mutex::new(queue) }
    }

    /// Waits until a new request may call the store. The request keeps a body of this size in memory meanwhile.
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
            let ((sender, admitted), arrival) = (oneshot::channel(), queue.arrivals);
            queue.arrivals += 1;
            queue.waiting.insert(arrival, Waiter { admitted: sender, body_bytes });
            queue.waiting_bytes += body_bytes;
            (Permit::new(self, Stage::Waiting(arrival)), admitted, queue.answers)
        };
        for _ in 0..WAITS {
            if let Ok(running) = timeout(STORE_WAIT, &mut admitted).await {
                (permit.stage, permit.since) = (Stage::Running(running?), Instant::now());
                return Ok(permit);
            }
            let earlier = std::mem::replace(&mut answers, self.queue.lock().answers);
            if answers == earlier {
                // The store is down, not busy.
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

/// The place of one request. It goes to the next request when it is dropped.
pub(crate) struct Permit<'a> {
    admission: &'a Admission,
    stage: Stage,
    since: Instant,
    is_answered: bool,
}

#[derive(Clone, Copy)]
enum Stage {
    /// With the number of its arrival. The request may have been admitted without having noticed it.
    Waiting(u64),
    /// With the number of turns at its start.
    Running(usize),
}

impl<'a> Permit<'a> {
    fn new(admission: &'a Admission, stage: Stage) -> Self {
        Self { admission, stage, since: Instant::now(), is_answered: false }
    }

    /// Some requests have several lookups. The duration of one shows how busy the store is.
    pub(crate) fn begin_last_lookup(&mut self) {
        self.since = Instant::now();
    }

    /// Ends the turn after its lookups have succeeded.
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
                // The size of a pool is too high a limit if other instances use the database as well, and a pipeline has
                // no size. If so many lookups took this long, a proportional number fits into the target.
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
            // A request that is being dropped passes the turn on.
            let _may_be_gone = next.admitted.send(self.running);
        }
        if self.waiting.is_empty() {
            self.given_up = 0;
        }
    }
}
