//! More requests than the store or the handlers can take. Times are virtual, except with real
//! stores.

use std::collections::HashSet;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use axum::body::Body;
use axum::routing::post;
use axum::{Extension, Router};
use bytes::Bytes;
use futures_util::future::join_all;
use http::StatusCode;
use http::request::Parts;
use parking_lot::Mutex;
use redlock_core::testing::Cluster;
use redlock_core::{FencingToken, Redlock};
use redlock_tests::{HANG, Log, own_process};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tower::limit::GlobalConcurrencyLimitLayer;
use tower::{Layer, ServiceBuilder, ServiceExt};
use tower_http::timeout::TimeoutLayer;
use tower_redlock::RedlockLayer;
use tower_redlock::client::RetryLayer;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::{
    Admission, Attempt, Begun, Entry, Existing, MemoryRecords, Record, RecordId, RecordStore,
    WriteResult,
};
use tracing::Level;

use crate::{Store, Work, keyed, send};

type BoxError = Box<dyn Error + Send + Sync>;

const SECOND: Duration = Duration::from_secs(1);

/// The time for which a call occupies the database. A payment has three calls, so it can make 10 a
/// second.
const CALL: Duration = Duration::from_micros(33_333);

/// A database that runs one call at a time.
struct Database {
    records: MemoryRecords,
    busy_until: Mutex<Instant>,
    /// A further delay of each call, which does not occupy the database.
    distance: Duration,
    handled: Handled,
}

impl Database {
    fn new(distance: Duration) -> Arc<Self> {
        let busy_until = Mutex::new(Instant::now());
        let handled = Handled::default();
        Arc::new(Self { records: MemoryRecords::new(), busy_until, distance, handled })
    }

    fn occupy(&self, time: Duration) -> Instant {
        let mut busy_until = self.busy_until.lock();
        *busy_until = Instant::now().max(*busy_until) + time;
        *busy_until
    }

    fn instance(self: &Arc<Self>, connections: usize) -> Router {
        self.instance_with(connections, Some(Admission::new(connections)))
    }

    fn instance_with(self: &Arc<Self>, connections: usize, admission: Option<Admission>) -> Router {
        let database = Arc::clone(self);
        let connections = Semaphore::new(connections);
        self.handled.app(once(Pool { database, connections, admission }))
    }
}

/// The payments whose handler has run.
#[derive(Clone, Default)]
struct Handled(Arc<Mutex<HashSet<RecordId>>>);

impl Handled {
    /// Returns a service whose handler answers with a 409 if it runs twice for one payment.
    fn app(&self, layer: IdempotencyLayer) -> Router {
        let handled = self.clone();
        let pay = async move |Extension(id): Extension<RecordId>| {
            let is_first = handled.0.lock().insert(id);
            if is_first { StatusCode::CREATED } else { StatusCode::CONFLICT }
        };
        Router::new().route("/", post(pay)).layer(layer)
    }
}

struct Pool {
    database: Arc<Database>,
    connections: Semaphore,
    admission: Option<Admission>,
}

impl Pool {
    async fn call(&self) -> &MemoryRecords {
        let _connection = self.connections.acquire().await.unwrap();
        sleep_until(self.database.occupy(CALL) + self.database.distance).await;
        &self.database.records
    }
}

/// Implements the calls of a store by those of the store that `call` returns.
macro_rules! calls {
    () => {
        async fn find(&self, id: &RecordId) -> Result<Option<Entry>, BoxError> {
            self.call().await.find(id).await
        }

        async fn begin(
            &self,
            id: &RecordId,
            attempt: Attempt,
            existing: Existing,
            token: Option<FencingToken>,
        ) -> Result<WriteResult, BoxError> {
            self.call().await.begin(id, attempt, existing, token).await
        }

        async fn find_or_begin(
            &self,
            id: &RecordId,
            attempt: Attempt,
            token: Option<FencingToken>,
        ) -> Result<Begun, BoxError> {
            self.call().await.find_or_begin(id, attempt, token).await
        }

        async fn save(
            &self,
            id: &RecordId,
            record: Record,
            token: Option<FencingToken>,
        ) -> Result<WriteResult, BoxError> {
            self.call().await.save(id, record, token).await
        }

        async fn abort(
            &self,
            id: &RecordId,
            token: Option<FencingToken>,
        ) -> Result<WriteResult, BoxError> {
            self.call().await.abort(id, token).await
        }

        async fn unfinished(&self, limit: usize) -> Result<Vec<(RecordId, Attempt)>, BoxError> {
            self.call().await.unfinished(limit).await
        }
    };
}

impl RecordStore for Pool {
    calls!();

    fn admission(&self) -> Option<&Admission> {
        self.admission.as_ref()
    }
}

fn once<T: RecordStore>(store: T) -> IdempotencyLayer {
    IdempotencyLayer::new(Redlock::in_memory(), store).caller(|_: &Parts| "shop")
}

struct Payment {
    /// In seconds since the start of the load.
    arrived: u64,
    ended: u64,
    is_made: bool,
}

/// Sends payments to the instances in turn. Each phase has the payments a second, and its seconds.
/// No load may interrupt a payment, or make it twice.
async fn load(instances: &[Router], client: RetryLayer, phases: &[(u32, u32)]) -> Vec<Payment> {
    let began = Instant::now();
    let mut due = Duration::ZERO;
    let mut payments = Vec::new();
    for (rate, seconds) in phases {
        for instance in instances.iter().cycle().take((rate * seconds) as usize) {
            sleep_until(began + due).await;
            let client = client.layer(instance.clone());
            let key = payments.len().to_string();
            payments.push(tokio::spawn(async move {
                let response = client.oneshot(keyed(&key).body(Body::empty()).unwrap()).await;
                let status = response.ok().map(|response| response.status());
                assert_ne!(status, Some(StatusCode::CONFLICT), "interrupted, or made twice");
                let is_made = status == Some(StatusCode::CREATED);
                Payment { arrived: due.as_secs(), ended: began.elapsed().as_secs(), is_made }
            }));
            due += SECOND / *rate;
        }
    }
    join_all(payments).await.into_iter().map(Result::unwrap).collect()
}

fn without_retries() -> RetryLayer {
    RetryLayer::new().max_retry(0)
}

async fn percent_at_three_times_the_capacity(instances: &[Router], client: RetryLayer) -> usize {
    let payments = load(instances, client, &[(30, 50)]).await;
    let made = payments.iter().filter(|paid| paid.is_made && (20..50).contains(&paid.ended));
    made.count() * 100 / 300
}

#[tokio::test(start_paused = true)]
async fn an_overloaded_store_completes_most_of_what_it_can() {
    let impatient = RetryLayer::new().try_timeout(10 * SECOND);
    for (case, instances, connections, client) in [
        ("one connection", 1, 1, RetryLayer::new()),
        ("a pool", 1, 10, RetryLayer::new()),
        ("several instances", 8, 10, RetryLayer::new()),
        ("a pipeline", 1, 512, RetryLayer::new()),
        ("clients that leave", 1, 10, impatient),
    ] {
        let database = Database::new(Duration::ZERO);
        let instances: Vec<_> = (0..instances).map(|_| database.instance(connections)).collect();
        let percent = percent_at_three_times_the_capacity(&instances, client).await;
        assert!(percent >= 80, "{case}: {percent}%");
    }
}

#[tokio::test(start_paused = true)]
async fn a_store_without_admission_gets_all_lookups_at_once() {
    let instance = Database::new(Duration::ZERO).instance_with(10, None);
    let payments = load(&[instance], without_retries(), &[(300, 1)]).await;
    assert!(payments.iter().filter(|paid| paid.is_made).count() < 50);
}

#[tokio::test(start_paused = true)]
async fn new_payments_succeed_within_30_seconds_after_a_burst() {
    let instance = Database::new(Duration::ZERO).instance(10);
    let payments = load(&[instance], RetryLayer::new(), &[(100, 5), (7, 80)]).await;
    let watched: Vec<_> = payments.iter().filter(|paid| (35..50).contains(&paid.arrived)).collect();
    let failed = watched.iter().filter(|paid| !paid.is_made).count();
    assert!(failed <= watched.len() / 10, "{failed} of {}", watched.len());
}

/// An instance whose only lock server has just restarted.
async fn after_a_restart(store: impl RecordStore) -> (Cluster, Router) {
    let cluster = Cluster::new(1);
    let redlock = cluster.redlock();
    redlock.lock("first").wait(60 * SECOND).await.unwrap().release().await;
    cluster.server(0).restart_empty();
    let layer = IdempotencyLayer::new(redlock, store).caller(|_: &Parts| "shop");
    (cluster, Handled::default().app(layer))
}

#[tokio::test(start_paused = true)]
async fn clients_whose_timeout_is_a_third_above_the_quarantine_all_ride_it_out() {
    let (_cluster, instance) = after_a_restart(Store::default()).await;
    let payments = load(&[instance], RetryLayer::new().timeout(40 * SECOND), &[(100, 1)]).await;
    assert_eq!(payments.iter().filter(|paid| paid.is_made && paid.ended >= 30).count(), 100);
}

#[tokio::test(start_paused = true)]
async fn new_payments_succeed_although_all_refused_clients_return_at_the_end_of_a_quarantine() {
    let database = Database::new(Duration::ZERO);
    let connections = Semaphore::new(10);
    let store = Pool { database, connections, admission: Some(Admission::new(10)) };
    let (_cluster, instance) = after_a_restart(store).await;

    let payments = load(&[instance], RetryLayer::new(), &[(7, 120)]).await;

    let watched: Vec<_> = payments.iter().filter(|paid| (30..60).contains(&paid.arrived)).collect();
    let failed = watched.iter().filter(|paid| !paid.is_made).count();
    assert!(failed <= watched.len() / 10, "{failed} of {}", watched.len());
}

#[tokio::test(start_paused = true)]
async fn large_requests_are_refused_at_once_only_while_over_256_mib_of_bodies_wait() {
    own_process!();
    const LARGE: usize = 65 << 20;
    const ORDINARY: usize = 16 << 10;
    let log = Log::listen(Level::WARN);
    let database = Database::new(Duration::ZERO);
    let connections = Semaphore::new(1);
    let admission = Some(Admission::new(1));
    let layer = once(Pool { database: Arc::clone(&database), connections, admission });
    // A debug build would hash the bodies for many seconds.
    let layer = layer.max_request_body(usize::MAX).fingerprint(|_: &Parts, _: &Bytes| "");
    let app = Work::ungated().app(layer);
    let zeros = Bytes::from(vec![0; 4 * LARGE]);
    let upload = async |key: String, bytes: usize| {
        let began = Instant::now();
        let status = send(&app, keyed(&key), zeros.slice(..bytes)).await.status().as_u16();
        (status, began.elapsed().is_zero())
    };
    let burst = async |name: &str, sizes: &[usize]| {
        let sizes = sizes.iter().enumerate();
        join_all(sizes.map(|(number, bytes)| upload(format!("{name}-{number}"), *bytes))).await
    };
    let handled = (201, false);
    let refused = (503, true);
    // The first request needs no wait, so it does not count.
    let sizes = [LARGE, LARGE, LARGE, LARGE, LARGE, ORDINARY + 1, ORDINARY, 0];
    let mut expected = [handled; 8];

    expected[5] = refused;
    assert_eq!(burst("first", &sizes).await, expected);
    assert_eq!(log.lines("is overloaded").len(), 1, "{}", log.text());

    // Neither the bodies of admitted requests count any longer, nor those whose clients have left.
    database.occupy(2 * SECOND);
    timeout(SECOND, burst("left", &[0, 4 * LARGE])).await.unwrap_err();
    assert_eq!(burst("later", &[0, ORDINARY + 1, 4 * LARGE]).await, [handled; 3]);
}

#[tokio::test(start_paused = true)]
async fn a_load_that_the_store_can_finish_gets_no_refusal() {
    let none = Duration::ZERO;
    for (case, connections, distance, stall, phase) in [
        ("a burst", 10, none, none, (140, 1)),
        ("a stall", 10, none, 4 * SECOND, (9, 30)),
        ("a distant store", 100, SECOND, none, (9, 30)),
        ("a store that is slower than the target", 100, 3 * SECOND, none, (1, 60)),
    ] {
        let database = Database::new(distance);
        database.occupy(stall);
        let payments = load(&[database.instance(connections)], without_retries(), &[phase]).await;
        assert_eq!(payments.iter().filter(|paid| !paid.is_made).count(), 0, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn requests_that_leave_at_any_moment_give_their_turn_back() {
    let app = Database::new(Duration::ZERO).instance(1);
    let disconnect = |number: u32| {
        let request = keyed(&number.to_string()).body(Body::empty()).unwrap();
        timeout(CALL * (number / 4) / 2, app.clone().oneshot(request))
    };
    join_all((0..100).map(disconnect)).await;
    assert_eq!(send(&app, keyed("next"), "").await.status(), 201);
}

#[tokio::test(start_paused = true)]
async fn the_log_tells_overload_from_an_outage() {
    own_process!();
    let log = Log::listen(Level::INFO);
    let database = Database::new(Duration::ZERO);
    let instances = [database.instance(10)];
    let events = || {
        ["is overloaded", "the overload is over", "an outage begins", "the outage is over"]
            .map(|event| log.lines(event).len())
    };
    load(&instances, without_retries(), &[(300, 1), (1, 30)]).await;
    assert_eq!(events(), [1, 1, 0, 0], "{}", log.text());

    database.occupy(20 * SECOND);
    let payments = load(&instances, without_retries(), &[(5, 40)]).await;
    assert_eq!(events(), [1, 1, 1, 1], "{}", log.text());
    let mut refused = payments.iter().filter(|paid| !paid.is_made);
    assert!(refused.all(|paid| paid.ended - paid.arrived <= 10));
    assert!(payments.iter().all(|paid| paid.is_made || paid.arrived < 25));
}

/// Counts the calls of another store.
struct Counted<T>(T, Arc<AtomicUsize>);

impl<T> Counted<T> {
    async fn call(&self) -> &T {
        self.1.fetch_add(1, SeqCst);
        &self.0
    }
}

impl<T: RecordStore> RecordStore for Counted<T> {
    calls!();

    fn admission(&self) -> Option<&Admission> {
        self.0.admission()
    }
}

#[cfg(all(feature = "bb8-redis", feature = "sqlite"))]
#[tokio::test]
async fn real_stores_begin_requests_before_they_have_looked_up_a_whole_burst() {
    use tower_redlock::records::{Persistence, RedisRecords, SqlRecords};

    const BURST: usize = 1000;

    async fn calls_before_the_first_handler(store: impl RecordStore) -> usize {
        let calls = Arc::new(AtomicUsize::new(0));
        let work = Work::default();
        let app = work.app(once(Arc::new(Counted(store, Arc::clone(&calls)))));
        let pay = |number: usize| keyed(&number.to_string()).body(Body::empty()).unwrap();
        for number in 0..BURST {
            tokio::spawn(app.clone().oneshot(pay(number)));
        }
        work.gate.entered().await;
        calls.load(SeqCst)
    }

    let sqlite = SqlRecords::connect("sqlite::memory:").await.unwrap();
    sqlite.create_table().await.unwrap();
    assert!(calls_before_the_first_handler(sqlite).await < BURST);
    let server = redlock_tests::RedisServer::start().await;
    let redis = RedisRecords::connect(&server.url(), Persistence::NotRequired)
        .await
        .unwrap()
        .key_prefix("");
    assert!(calls_before_the_first_handler(redis).await < BURST);
}

/// Sends 100 requests whose clients leave after a second, and whose handlers take ten. Returns the
/// most handlers that have run at once. Each request succeeds when it is repeated.
async fn most_handlers_under(layers: impl FnOnce(Router) -> Router) -> usize {
    let running = Arc::new(AtomicUsize::new(0));
    let most = Arc::new(AtomicUsize::new(0));
    let seen = Arc::clone(&most);
    let app = layers(Router::new().route(
        "/",
        post(async move || {
            seen.fetch_max(running.fetch_add(1, SeqCst) + 1, SeqCst);
            sleep(10 * SECOND).await;
            running.fetch_sub(1, SeqCst);
        }),
    ));
    load(std::slice::from_ref(&app), without_retries().timeout(SECOND), &[(20, 5)]).await;
    sleep(10 * SECOND).await;
    for key in 0..100 {
        assert_eq!(send(&app, keyed(&key.to_string()), "").await.status(), 200);
    }
    most.load(SeqCst)
}

#[tokio::test(start_paused = true)]
async fn a_limit_inside_of_the_layer_counts_handlers_whose_clients_have_left() {
    let layers = ServiceBuilder::new()
        .layer(TimeoutLayer::with_status_code(StatusCode::GATEWAY_TIMEOUT, 30 * SECOND))
        .layer(once(Store::default()))
        .layer(GlobalConcurrencyLimitLayer::new(10));
    assert_eq!(most_handlers_under(|app| app.route_layer(layers)).await, 10);
}

#[tokio::test(start_paused = true)]
async fn permits_inside_of_the_layer_refuse_requests_without_interrupting_them() {
    let limit =
        RedlockLayer::new(Redlock::in_memory(), |_: &Parts| "payments").permits(10).unwrap();
    let layers = ServiceBuilder::new().layer(once(Store::default())).layer(limit);
    assert_eq!(most_handlers_under(|app| app.route_layer(layers)).await, 10);
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn connections_that_a_firewall_has_forgotten_cost_one_attempt() {
    use redlock_tests::{Postgres, Proxy, eventually};
    use sqlx::postgres::PgPoolOptions;
    use tower_redlock::records::SqlRecords;

    let server = Postgres::start();
    let firewall = Proxy::in_front_of_postgres(&server).await;
    let url = firewall.url();
    let mut pools = Vec::new();
    for pings in [false, true] {
        let connect = async || PgPoolOptions::new().test_before_acquire(pings).connect(&url).await;
        let pool = eventually(HANG, "PostgreSQL accepts connections", connect).await;
        SqlRecords::from_pool(pool.clone()).create_table().await.unwrap();
        drop(join_all((0..10).map(|_| pool.acquire())).await);
        eventually(HANG, "all connections are idle", async || pool.num_idle() == 10).await;
        pools.push(pool);
    }
    firewall.hold_open_connections();
    let pay = async |(key, pool): (usize, sqlx::PgPool)| {
        let app = Work::ungated().app(once(SqlRecords::from_pool(pool)));
        for status in [503, 201] {
            assert_eq!(send(&app, keyed(&key.to_string()), "").await.status(), status, "{key}");
        }
    };
    join_all(pools.into_iter().enumerate().map(pay)).await;
}
