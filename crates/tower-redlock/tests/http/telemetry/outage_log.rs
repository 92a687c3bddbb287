//! The log during an outage of the lock servers or of a store.

use std::error::Error;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::routing::post;
use http::{Request, StatusCode};
use redlock_core::testing::Cluster;
use redlock_core::{Config, FencingToken, Key, Redlock};
use redlock_tests::{Log, own_process};
use tokio::time::sleep;
use tower_redlock::fencing::{FenceLayer, FenceStore};
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::layer::OnUnavailable;
use tower_redlock::records::{
    Attempt, Entry, Existing, Record, RecordId, RecordStore, WriteResult,
};
use tower_redlock::{LockScope, RedlockLayer, fencing, key};
use tracing::Level;

use crate::support::{problem, send};

/// Returns the new lines of this crate since the last call.
fn new_lines(log: &Log, seen: &mut usize) -> Vec<String> {
    let text = log.text();
    let lines = text.lines().filter(|line| line.contains("tower_redlock::"));
    let new: Vec<String> = lines.skip(*seen).map(str::to_owned).collect();
    *seen += new.len();
    new
}

fn levels(lines: &[String]) -> [usize; 4] {
    ["ERROR", "WARN", "INFO", "DEBUG"]
        .map(|level| lines.iter().filter(|line| line.contains(&format!(" {level} "))).count())
}

type BoxError = Box<dyn Error + Send + Sync>;

/// A store that fails while its flag is set.
#[derive(Clone, Default)]
struct Store(Arc<AtomicBool>);

impl Store {
    fn fails(&self) -> Result<(), BoxError> {
        if self.0.load(Ordering::SeqCst) { Err("connection refused".into()) } else { Ok(()) }
    }
}

impl FenceStore for Store {
    async fn observe(&self, _: &Key, _: FencingToken) -> Result<bool, BoxError> {
        self.fails().map(|()| true)
    }
}

impl RecordStore for Store {
    async fn find(&self, _: &RecordId) -> Result<Option<Entry>, BoxError> {
        self.fails().map(|()| None)
    }

    async fn begin(
        &self,
        _: &RecordId,
        _: Attempt,
        _: Existing,
        _: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        self.fails().map(|()| WriteResult::Stored)
    }

    async fn save(
        &self,
        _: &RecordId,
        _: Record,
        _: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        self.fails().map(|()| WriteResult::Stored)
    }

    async fn abort(&self, _: &RecordId, _: Option<FencingToken>) -> Result<WriteResult, BoxError> {
        self.fails().map(|()| WriteResult::Stored)
    }

    async fn unfinished(&self, _: usize) -> Result<Vec<(RecordId, Attempt)>, BoxError> {
        self.fails().map(|()| Vec::new())
    }
}

#[tokio::test(start_paused = true)]
async fn an_outage_is_logged_once_at_its_beginning_and_once_at_its_end() {
    own_process!();
    let log = Log::listen(Level::TRACE);
    let mut seen = 0;

    let cluster = Cluster::new(3);
    let redlock = cluster.redlock();
    let layer = RedlockLayer::new(redlock.clone(), key::path());
    let app = Router::new()
        .route("/a", post(|| async {}).layer(layer.clone()))
        .route("/b", post(|| async {}).layer(layer));
    let send_to = async |path: &str| send(app.clone(), Request::post(path)).await.status();
    assert_eq!(send_to("/a").await, StatusCode::OK);
    assert_eq!(levels(&new_lines(&log, &mut seen)), [0; 4], "a success logs nothing");

    // Two servers of three are down repeatedly. Successes in between do not end the outage.
    let down = |is_down: bool| {
        for server in 0..2 {
            if is_down { cluster.server(server).pause() } else { cluster.server(server).heal() }
        }
    };

    for _ in 0..5 {
        down(true);
        for path in ["/a", "/b"].repeat(10) {
            assert_eq!(send_to(path).await, StatusCode::SERVICE_UNAVAILABLE);
        }
        down(false);
        sleep(Duration::from_secs(2)).await;
        assert_eq!(send_to("/a").await, StatusCode::OK);
    }

    let lines = new_lines(&log, &mut seen);
    assert_eq!(levels(&lines), [0, 1, 0, 99], "{lines:#?}");
    assert!(lines[0].contains("an outage begins") && lines[0].contains("Unavailable"));

    sleep(Duration::from_secs(5)).await;
    assert_eq!(send_to("/b").await, StatusCode::OK);
    assert_eq!(send_to("/b").await, StatusCode::OK);
    let lines = new_lines(&log, &mut seen);
    assert_eq!(levels(&lines), [0, 0, 1, 0], "{lines:#?}");
    assert!(lines[0].contains("requests=100 lasted="), "{lines:#?}");

    // Servers that lost their data vote again when all locks have expired.
    for server in 0..2 {
        cluster.server(server).restart_empty();
    }
    sleep(Duration::from_secs(1)).await;
    let refused = send(app.clone(), Request::post("/a")).await;
    assert_eq!(refused.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert!(refused.headers().contains_key("retry-after"));

    let body = problem(refused).await;
    assert_eq!(body["type"], "https://docs.rs/tower-redlock/#lock-quarantined");
    assert!(!body["detail"].to_string().contains("reached"), "{body}");

    sleep(Duration::from_secs(30)).await;
    assert_eq!(send_to("/a").await, StatusCode::OK);

    let lines = new_lines(&log, &mut seen);
    assert_eq!(levels(&lines), [0, 1, 1, 0], "{lines:#?}");
    assert!(lines[0].contains("Quarantined") && lines[1].ends_with("requests=1"), "{lines:#?}");

    // An outage is logged in the same way if requests run without a lock.
    let layer = RedlockLayer::new(redlock.clone(), key::path());
    let unlocked = post(|| async {}).layer(layer.on_unavailable(OnUnavailable::RunUnlocked));
    let unlocked = Router::new().route("/a", unlocked);
    down(true);
    for _ in 0..10 {
        let response = send(unlocked.clone(), Request::post("/a")).await;
        assert_eq!(response.status(), StatusCode::OK);
    }
    down(false);
    sleep(Duration::from_secs(6)).await;
    assert_eq!(send(unlocked, Request::post("/a")).await.status(), StatusCode::OK);

    let lines = new_lines(&log, &mut seen);
    assert_eq!(levels(&lines), [0, 1, 1, 9], "{lines:#?}");
    assert!(lines[0].contains("run without a lock until it ends"), "{lines:#?}");
    assert!(lines[10].contains("requests=10"), "{lines:#?}");

    // A lost lock is a warning, although its status is 500.
    let short = Config::memory().ttl(Duration::from_millis(300)).build().unwrap();
    let layer = RedlockLayer::new(Redlock::new(short), key::path()).renew(false);
    let lost = Router::new().route("/a", post(pending::<()>).layer(layer));
    let lost = send(lost, Request::post("/a")).await;
    assert_eq!(lost.status(), StatusCode::INTERNAL_SERVER_ERROR);
    let lines = new_lines(&log, &mut seen);
    assert_eq!(levels(&lines), [0, 1, 0, 0], "{lines:#?}");

    // Contention and a closing service are logged at DEBUG.
    let held = redlock.lock("path:/a").await.unwrap();
    assert_eq!(send_to("/a").await, StatusCode::LOCKED);
    held.release().await;
    redlock.shutdown(Duration::ZERO).await;
    let closed = send(app.clone(), Request::post("/a")).await;
    assert_eq!(problem(closed).await["type"], "https://docs.rs/tower-redlock/#closing");
    let lines = new_lines(&log, &mut seen);
    assert_eq!(levels(&lines), [0, 0, 0, 2], "{lines:#?}");
    assert!(lines[1].contains("closing"), "{lines:#?}");

    // A mistake in the service is an error.
    let without_layer = Router::new().route("/", post(|_: LockScope| async {}));
    let response = send(without_layer, Request::post("/")).await;
    assert_eq!(response.status(), StatusCode::INTERNAL_SERVER_ERROR);
    assert_eq!(levels(&new_lines(&log, &mut seen)), [1, 0, 0, 0]);

    // The stores of other layers.
    let store = Store::default();
    let fenced = FenceLayer::new(store.clone(), key::path());
    let once = IdempotencyLayer::new(Redlock::in_memory(), store.clone()).shared_between_callers();
    let app = Router::new()
        .route("/fenced", post(|| async {}).layer(fenced))
        .route("/once", post(|| async {}).layer(once));

    for path in ["/fenced", "/once"] {
        let request = || {
            let request = Request::post(path).header(fencing::HEADER, 7);
            request.header("idempotency-key", "k")
        };

        store.0.store(true, Ordering::SeqCst);
        for _ in 0..10 {
            let response = send(app.clone(), request()).await;
            assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
        }
        store.0.store(false, Ordering::SeqCst);
        sleep(Duration::from_secs(5)).await;
        assert_eq!(send(app.clone(), request()).await.status(), StatusCode::OK);

        let lines = new_lines(&log, &mut seen);
        assert_eq!(levels(&lines), [0, 1, 1, 9], "{path}: {lines:#?}");
        assert!(lines[0].contains("connection refused"), "{lines:#?}");
        assert!(lines[10].contains("requests=10"), "{lines:#?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failure_after_a_quiet_minute_begins_a_new_outage() {
    own_process!();
    let log = Log::listen(Level::INFO);
    let mut seen = 0;
    let cluster = Cluster::new(1);
    let store = Store::default();
    let locked = |policy| {
        let layer = RedlockLayer::new(cluster.redlock(), key::path());
        post(|| async {}).layer(layer.on_unavailable(policy))
    };
    let fenced = FenceLayer::new(store.clone(), key::path());
    let once = IdempotencyLayer::new(Redlock::in_memory(), store.clone()).shared_between_callers();
    let app = Router::new()
        .route("/refused", locked(OnUnavailable::Refuse))
        .route("/unlocked", locked(OnUnavailable::RunUnlocked))
        .route("/local", locked(OnUnavailable::ThisProcessOnly))
        .route("/fenced", post(|| async {}).layer(fenced))
        .route("/once", post(|| async {}).layer(once));

    for path in ["/refused", "/unlocked", "/local", "/fenced", "/once"] {
        let mut lines_after = async |seconds| {
            sleep(Duration::from_secs(seconds)).await;
            let request = Request::post(path).header(fencing::HEADER, 7);
            send(app.clone(), request.header("idempotency-key", "k")).await;
            new_lines(&log, &mut seen)
        };

        cluster.server(0).pause();
        store.0.store(true, Ordering::SeqCst);
        for (gap, warnings) in [(0, 1), (59, 0), (59, 0), (60, 1), (1, 0)] {
            let lines = lines_after(gap).await;
            assert_eq!(levels(&lines), [0, warnings, 0, 0], "{path} after {gap} s: {lines:#?}");
        }

        cluster.heal();
        store.0.store(false, Ordering::SeqCst);
        let lines = lines_after(100).await;
        assert_eq!(levels(&lines), [0, 0, 1, 0], "{path}: {lines:#?}");
        assert!(lines[0].contains("requests=2 lasted=1"), "{path}: {lines:#?}");
    }
}
