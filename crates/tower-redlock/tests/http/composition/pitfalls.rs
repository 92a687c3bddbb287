//! The mistakes that `docs/locks/keys.md` and `docs/locks/middleware.md` describe, each beside its
//! fix.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{FromRequestParts, Path, Request, State};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::routing::{MethodRouter, post};
use axum::{Extension, Router};
use futures_util::{future::join_all, stream};
use http::request::Parts;
use http_body_util::{BodyExt, Full};
use hyper::{client, server};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use redlock_core::{Key, Redlock};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};
use tower_redlock::layer::Hold;
use tower_redlock::read_body::ReadBodyLayer;
use tower_redlock::{LockResource, LockScope, Locked, RedlockLayer, key};

use crate::support::{send, text};

const QUERY: Duration = Duration::from_millis(100);
const WAIT: Duration = Duration::from_secs(60);

#[derive(serde::Deserialize)]
struct Id(u64);

impl LockResource for Id {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("account:{}", self.0))
    }
}

type LockedId = Locked<Path<Id>>;

/// A slow database with one number.
#[derive(Clone, Default)]
struct Database(Arc<AtomicUsize>);

impl Database {
    async fn load(&self) -> Row {
        let spent = self.0.load(SeqCst);
        sleep(QUERY).await;
        Row { database: self.clone(), spent }
    }
}

#[derive(Clone)]
struct Row {
    database: Database,
    spent: usize,
}

impl Row {
    fn spend(&self) {
        self.database.0.store(self.spent + 1, SeqCst);
    }
}

impl LockResource for Row {
    fn lock_key(&self) -> Key {
        Id(7).lock_key()
    }
}

impl FromRequestParts<Database> for Row {
    type Rejection = Infallible;

    async fn from_request_parts(_: &mut Parts, database: &Database) -> Result<Self, Infallible> {
        Ok(database.load().await)
    }
}

fn locks() -> RedlockLayer {
    RedlockLayer::scope_only(Redlock::in_memory()).wait(WAIT)
}

/// Returns the body of the response, which has to be a 200.
async fn call(app: &Router, path: &str) -> String {
    let response = send(app.clone(), Request::post(path)).await;
    assert_eq!(response.status(), 200);
    text(response).await
}

/// Returns how many of 20 simultaneous requests are booked. Authentication loads a row for each.
async fn booked(route: MethodRouter<Database>, locks: RedlockLayer) -> usize {
    let database = Database::default();
    let authenticate = async |row: Row, mut request: Request, next: Next| {
        request.extensions_mut().insert(row);
        next.run(request).await
    };
    let app = Router::new().route("/{id}", route).with_state(database.clone()).layer(locks);
    let app = app.layer(from_fn_with_state(database.clone(), authenticate));
    join_all((0..20).map(|_| call(&app, "/7"))).await;
    sleep(WAIT).await; // for spawned tasks
    database.0.load(SeqCst)
}

#[tokio::test(start_paused = true)]
async fn a_row_loses_updates_unless_it_is_loaded_after_its_lock() {
    let read_again = async |row: Extension<Row>, _: LockedId| row.database.load().await.spend();
    for (case, route, expected) in [
        ("inside of Locked", post(async |row: Locked<Row>| row.spend()), 20),
        ("before Locked", post(async |row: Row, _: LockedId| row.spend()), 1),
        ("by authentication", post(async |row: Locked<Extension<Row>>| row.spend()), 1),
        ("after Locked", post(async |_: LockedId, row: Row| row.spend()), 20),
        ("read again", post(read_again), 20),
    ] {
        assert_eq!(booked(route, locks()).await, expected, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_response_stream_is_locked_only_with_its_argument_or_with_hold_body() {
    let streams = |database: Database, id: Option<LockedId>| {
        Body::from_stream(stream::once(async move {
            database.load().await.spend();
            drop(id);
            Ok::<_, Infallible>("spent")
        }))
    };
    let moved = post(async move |State(database), id: LockedId| streams(database, Some(id)));
    let left = post(async move |State(database), _: LockedId| streams(database, None));

    assert_eq!(booked(moved, locks()).await, 20);
    assert!(booked(left.clone(), locks()).await < 20);
    assert_eq!(booked(left, locks().hold(Hold::Body).max_hold(WAIT).unwrap()).await, 20);
}

#[tokio::test(start_paused = true)]
async fn a_task_that_outlives_its_request_is_locked_only_by_its_argument_or_a_guard() {
    let spawns = |database: Database, id: Option<LockedId>| {
        tokio::spawn(async move {
            database.load().await.spend();
            drop(id);
        });
    };
    let moved = post(async move |State(database), id: LockedId| spawns(database, Some(id)));
    let left = post(async move |State(database), _: LockedId| spawns(database, None));
    assert_eq!(booked(moved, locks()).await, 20);
    assert!(booked(left, locks()).await < 20);

    let redlock = Redlock::in_memory();
    let with_guard = post(move |State(database): State<Database>, Path(id): Path<Id>| async move {
        let lock = redlock.lock(id.lock_key()).wait(WAIT).max_hold(WAIT);
        let guard = lock.await.unwrap();
        tokio::spawn(async move {
            let row = database.load().await;
            guard.ensure(QUERY).unwrap();
            row.spend();
        });
    });
    assert_eq!(booked(with_guard, locks()).await, 20);
}

/// Returns 1 if the voucher was unused.
async fn redeem(vouchers: &Database) -> usize {
    let voucher = vouchers.load().await;
    voucher.spend();
    usize::from(voucher.spent == 0)
}

#[tokio::test(start_paused = true)]
async fn the_parts_of_a_batch_exclude_each_other_only_with_locks_of_their_own() {
    let shared = post(async |scope: LockScope| {
        let vouchers = Database::default();
        let batch = [(); 10].map(|()| async {
            scope.lock("voucher:7").await.unwrap();
            redeem(&vouchers).await
        });
        join_all(batch).await.iter().sum::<usize>().to_string()
    });
    let own = post(async |State(redlock): State<Redlock>| {
        let vouchers = Database::default();
        let batch = [(); 10].map(|()| async {
            let lock = redlock.lock("voucher:7").wait(WAIT).max_hold(WAIT);
            lock.run(|_lease| redeem(&vouchers)).await.unwrap()
        });
        join_all(batch).await.iter().sum::<usize>().to_string()
    });
    let app = Router::new().route("/shared", shared).route("/own", own);
    let app = app.with_state(Redlock::in_memory()).layer(locks());

    assert_eq!(call(&app, "/shared").await, "10");
    assert_eq!(call(&app, "/own").await, "1");
}

type Pool = Arc<Semaphore>;

struct Connection {
    _permit: OwnedSemaphorePermit,
}

impl FromRequestParts<Pool> for Connection {
    type Rejection = Infallible;

    async fn from_request_parts(_: &mut Parts, pool: &Pool) -> Result<Self, Infallible> {
        Ok(Self { _permit: Arc::clone(pool).acquire_owned().await.unwrap() })
    }
}

/// Returns how long a request takes while 20 others compete for another key and for 5 connections.
async fn time_beside_a_busy_key(route: MethodRouter<Pool>) -> Duration {
    let pool = Arc::new(Semaphore::new(5));
    let app = Router::new().route("/{id}", route).with_state(pool).layer(locks());
    let other = async {
        sleep(QUERY / 2).await;
        let began = Instant::now();
        call(&app, "/8").await;
        began.elapsed()
    };
    tokio::join!(join_all((0..20).map(|_| call(&app, "/7"))), other).1
}

#[tokio::test(start_paused = true)]
async fn waiting_requests_drain_a_pool_unless_they_lock_first() {
    let connection_first = post(async |_connection: Connection, _: LockedId| sleep(QUERY).await);
    let lock_first = post(async |_: LockedId, _connection: Connection| sleep(QUERY).await);
    assert!(time_beside_a_busy_key(connection_first).await > 15 * QUERY);
    assert!(time_beside_a_busy_key(lock_first).await < 2 * QUERY);
}

/// Sends three uploads of 3 MB over one HTTP/2 connection, and returns their sorted statuses.
async fn upload_three(app: Router) -> Vec<u16> {
    let (near, far) = tokio::io::duplex(64 * 1024);
    let server = server::conn::http2::Builder::new(TokioExecutor::new());
    tokio::spawn(server.serve_connection(TokioIo::new(far), TowerToHyperService::new(app)));
    let handshake = client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(near));
    let (mut client, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    let body = Full::new(Bytes::from(vec![0; 3_000_000]));
    let request = Request::post("http://localhost/").body(body).unwrap();
    let responses = join_all((0..3).map(|_| client.send_request(request.clone()))).await;
    let mut statuses: Vec<_> =
        responses.into_iter().map(|response| response.unwrap().status().as_u16()).collect();
    statuses.sort_unstable();
    statuses
}

#[tokio::test(start_paused = true)]
async fn waiting_uploads_stall_an_http2_connection_unless_they_are_read_first() {
    let upload = async |body: Body| drop(body.collect().await.unwrap());
    let lock = RedlockLayer::new(Redlock::in_memory(), key::path()).wait(Duration::from_secs(5));
    let app = Router::new().route("/", post(upload)).layer(lock);
    assert_eq!(upload_three(app.clone()).await, [200, 423, 423]);
    assert_eq!(upload_three(app.layer(ReadBodyLayer::new(4_000_000, WAIT))).await, [200; 3]);
}

tokio::task_local! {
    /// Like a hub of Sentry, it is set only while the future of its layer is polled.
    static USER: String;
}

#[tokio::test(start_paused = true)]
async fn a_handler_with_its_own_task_sees_only_the_context_of_inner_layers() {
    let context = from_fn(|Path(user): Path<String>, request: Request, next: Next| {
        USER.scope(user, next.run(request))
    });
    let handler = async || USER.try_with(String::clone).unwrap_or_default();
    let routes = Router::new().route("/{user}", post(handler));

    let locks = locks().finish_within(WAIT).unwrap();
    let outside = routes.clone().layer(locks.clone()).layer(context.clone());

    assert_eq!(call(&outside, "/alice").await, "");
    assert_eq!(call(&routes.layer(context).layer(locks), "/alice").await, "alice");
}
