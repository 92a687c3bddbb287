//! The services of one case, and clients that pay there.
//!
//! Clients call the routers directly, because the thousands of waiting requests would need as many
//! sockets.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::routing::post;
use axum::{Extension, Router};
use http::Request;
use http::request::Parts;
use parking_lot::Mutex;
use redlock_core::{Config, Redlock};
use redlock_tests::{RedisServer, provision};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tower::{Layer, ServiceExt};
use tower_redlock::client::RetryLayer;
use tower_redlock::idempotency::{IdempotencyLayer, RecordId, RecordStore};

use super::slow_store::{CAPACITY, SlowStore, Store};
use crate::Records;

/// The duration of a charge at the payment provider.
const CHARGING: Duration = Duration::from_millis(20);

/// The number of times that the handler has run for each payment.
type Runs = Arc<Mutex<HashMap<RecordId, usize>>>;

/// A payment whose client has got a final response or has given up. Times are seconds since the
/// start of the load.
pub(super) struct Payment {
    pub(super) arrived: u64,
    pub(super) ended: u64,
    pub(super) status: Option<u16>,
}

impl Payment {
    pub(super) fn is_made(&self) -> bool {
        self.status == Some(200)
    }
}

/// The instances of a service, which share a lock server and a store.
pub(super) struct Services {
    instances: Vec<Router>,
    runs: Runs,
    _store: SlowStore,
}

impl Services {
    pub(super) async fn start(locks: &RedisServer, records: Records, count: usize) -> Self {
        let redlock =
            || Redlock::new(Config::servers([locks.url()]).key_prefix("").build().expect("a URL"));
        provision(&redlock()).await;
        let store = SlowStore::start(records).await;
        let runs = Runs::default();
        let mut instances = Vec::new();
        for _ in 0..count {
            instances.push(match store.connect().await {
                Store::Sql(records) => instance(redlock(), records, &runs),
                Store::Redis(records) => instance(redlock(), records, &runs),
            });
        }
        Self { instances, runs, _store: store }
    }

    /// Sends payments until all have ended that arrived before the second `until`. Later ones keep
    /// up the load that their retries meet. `share` gives the load of each second, as a share of
    /// the capacity.
    pub(super) async fn load(&self, share: impl Fn(u64) -> f64, until: u64) -> Vec<Payment> {
        self.send(share, |second, oldest| second >= until && oldest >= until).await
    }

    /// Sends payments for these seconds, and returns those that have ended by then.
    pub(super) async fn load_for(&self, share: f64, seconds: u64) -> Vec<Payment> {
        self.send(|_| share, |second, _| second >= seconds).await
    }

    /// `is_over` gets the present second, and the arrival of the oldest payment that has not ended.
    async fn send(
        &self,
        share: impl Fn(u64) -> f64,
        is_over: impl Fn(u64, u64) -> bool,
    ) -> Vec<Payment> {
        let began = Instant::now();
        let mut due = Duration::ZERO;
        let mut clients = JoinSet::new();
        let mut open = HashMap::new();
        let mut ended = Vec::new();
        for instance in self.instances.iter().cycle() {
            sleep_until(began + due).await;
            while let Some(client) = clients.try_join_next_with_id() {
                let (id, payment) = client.expect("a client does not panic");
                open.remove(&id);
                ended.push(payment);
            }
            let arrived = due.as_secs();
            if is_over(arrived, open.values().copied().min().unwrap_or(arrived)) {
                break;
            }
            let client = RetryLayer::new().layer(instance.clone());
            let paying = clients.spawn(async move {
                let request = Request::post("/").body(Body::empty()).expect("a request");
                let status = client.oneshot(request).await.ok().map(|paid| paid.status().as_u16());
                Payment { arrived, ended: began.elapsed().as_secs(), status }
            });
            open.insert(paying.id(), arrived);
            due += Duration::from_secs_f64(1.0 / (share(arrived) * CAPACITY));
        }
        ended
    }

    pub(super) fn made_twice(&self) -> usize {
        self.runs.lock().values().filter(|runs| **runs > 1).count()
    }
}

fn instance(redlock: Redlock, records: impl RecordStore, runs: &Runs) -> Router {
    let runs = Arc::clone(runs);
    let pay = async move |Extension(id): Extension<RecordId>| {
        *runs.lock().entry(id).or_default() += 1;
        sleep(CHARGING).await;
    };
    let once = IdempotencyLayer::new(redlock, records).caller(|_: &Parts| "shop");
    Router::new().route("/", post(pay)).route_layer(once)
}
