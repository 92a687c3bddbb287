//! `GET /events`, a live stream of the requests and locks of a tenant.
//!
//! A request never waits for a client. A client that reads too slowly misses events, and is told
//! how many events it has missed.

use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::http::header::RETRY_AFTER;
use axum::response::sse::Event;
use axum::response::{IntoResponse, Response, Sse};
use futures_util::{StreamExt, stream};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, interval, timeout};
use tower_redlock::{Lease, stop_signal};

use crate::app::App;
use crate::extract::{IdempotencyKey, Name};
use crate::problem::Problem;
use crate::store::NewPayment;

/// The number of request events that are buffered for a slow client.
const KEPT: usize = 256;

/// The shortest time between two `locks` events. Without this limit, every payment would cause an
/// event.
const LOCKS_PERIOD: Duration = Duration::from_millis(200);

/// A renewal does not notify the feed, so the locks are also sent at this interval.
const RENEWALS_PERIOD: Duration = Duration::from_secs(1);

/// The events of this process.
pub(crate) struct Feed {
    clients: Arc<Semaphore>,
    /// One channel for each tenant with clients.
    requests: Mutex<HashMap<Name, broadcast::Sender<Event>>>,
    locks: watch::Sender<BTreeMap<u64, HeldLock>>,
    next_number: AtomicU64,
}

struct HeldLock {
    tenant: Name,
    key: String,
    payment: NewPayment,
    lease: Lease,
    since: Instant,
}

impl Feed {
    /// Creates a feed that serves at most `max_clients` at a time.
    pub(crate) fn new(max_clients: usize) -> Self {
        Self {
            clients: Arc::new(Semaphore::new(max_clients.min(Semaphore::MAX_PERMITS))),
            requests: Mutex::default(),
            locks: watch::Sender::default(),
            next_number: AtomicU64::new(1),
        }
    }

    pub(crate) fn next_number(&self) -> u64 {
        self.next_number.fetch_add(1, Ordering::Relaxed)
    }

    /// Sends the arrival or the result of a request to the clients of its tenant. Omits requests
    /// without a key.
    pub(crate) fn publish(&self, key: Option<&IdempotencyKey>, request: &Value) {
        let requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(clients) = key.and_then(|key| requests.get(&key.tenant)) {
            // An error means that no client is left.
            let _ = clients.send(event("request", request));
        }
    }

    fn subscribe(&self, tenant: &Name) -> broadcast::Receiver<Event> {
        let mut requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner);
        requests.retain(|_, clients| clients.receiver_count() > 0);
        requests.entry(tenant.clone()).or_insert_with(|| broadcast::Sender::new(KEPT)).subscribe()
    }

    /// Shows a lock to the clients until the return value is dropped.
    pub(crate) fn show_lock(
        &self,
        tenant: Name,
        key: String,
        payment: NewPayment,
        lease: Lease,
    ) -> ShownLock<'_> {
        let number = self.next_number();
        let lock = HeldLock { tenant, key, payment, lease, since: Instant::now() };
        self.locks.send_modify(|locks| drop(locks.insert(number, lock)));
        ShownLock { feed: self, number }
    }
}

#[must_use = "dropping this hides the lock"]
pub(crate) struct ShownLock<'a> {
    feed: &'a Feed,
    number: u64,
}

impl Drop for ShownLock<'_> {
    fn drop(&mut self) {
        self.feed.locks.send_modify(|locks| drop(locks.remove(&self.number)));
    }
}

#[derive(Debug, Deserialize)]
pub(crate) struct EventsQuery {
    #[serde(default = "Name::public")]
    tenant: Name,
}

/// Streams the events `request` and `locks`, and `missed` with the number of omitted requests. A
/// real service takes the tenant from its authentication.
pub(crate) async fn show(
    State(App { feed, .. }): State<App>,
    Query(EventsQuery { tenant }): Query<EventsQuery>,
) -> Result<impl IntoResponse, Response> {
    let Ok(permit) = Arc::clone(&feed.clients).try_acquire_owned() else {
        let detail = "too many clients are connected to `/events`; try again later";
        let problem = Problem::new(StatusCode::SERVICE_UNAVAILABLE, detail);
        return Err(([(RETRY_AFTER, "5")], problem).into_response());
    };
    let requests = stream::unfold(feed.subscribe(&tenant), async |mut requests| {
        let event = match requests.recv().await {
            Ok(request) => request,
            Err(RecvError::Lagged(missed)) => event("missed", &json!(missed)),
            Err(RecvError::Closed) => return None,
        };
        Some((event, requests))
    });
    let mut locks = feed.locks.subscribe();
    locks.mark_changed();
    let state = (locks, interval(LOCKS_PERIOD), tenant);
    let locks = stream::unfold(state, async |(mut locks, mut period, tenant)| {
        period.tick().await;
        let _ = timeout(RENEWALS_PERIOD, locks.changed()).await;
        let event = event("locks", &show_locks(&locks.borrow_and_update(), &tenant));
        Some((event, (locks, period, tenant)))
    });
    // The stream has to end at a shutdown, because the server waits for open streams before it
    // stops.
    let stop =
        stop_signal().map_err(|error| Problem::internal(error.to_string()).into_response())?;
    let events = stream::select(locks, requests).take_until(stop);
    Ok(Sse::new(events.map(move |event| {
        let _held = &permit;
        Ok::<_, Infallible>(event)
    })))
}

fn event(name: &str, data: &Value) -> Event {
    Event::default().event(name).data(data.to_string())
}

/// Returns the locks that a tenant may see, and the number of locks of other tenants.
fn show_locks(locks: &BTreeMap<u64, HeldLock>, tenant: &Name) -> Value {
    let own = locks.iter().filter(|(_, lock)| lock.tenant == *tenant);
    let own = own.map(|(number, HeldLock { key, payment, lease, since, .. })| {
        json!({
            "number": number,
            "key": key,
            "account": payment.account,
            "amount_cents": payment.amount_cents,
            "held_ms": since.elapsed().as_millis(),
            "remaining_ms": lease.remaining().as_millis(),
            "fence": lease.fencing_token().map(|token| token.get()),
        })
    });
    let own: Vec<Value> = own.collect();
    json!({ "locks": own, "others": locks.len() - own.len() })
}
