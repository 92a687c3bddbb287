//! Extractors that load a row inside of `Locked`, and so run a second time under the lock.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{
    DefaultBodyLimit, FromRequest, FromRequestParts, OptionalFromRequest, OptionalFromRequestParts,
    Path, Request, State,
};
use axum::response::Response;
use axum::routing::{MethodRouter, post};
use axum::{Json, Router};
use futures_util::future::join_all;
use futures_util::stream;
use http::request::Parts;
use http::{HeaderMap, StatusCode};
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt, StreamBody};
use redlock_core::{Key, Redlock};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;
use tower::ServiceExt;
use tower_redlock::extract::{LockAccess, Permits, Write};
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::MemoryRecords;
use tower_redlock::{LockResource, Locked, RedlockLayer, delegate_lock_resource};

use crate::AccountId;
use crate::support::{problem, text};

const QUERY: Duration = Duration::from_millis(5);
const MIB: usize = 1 << 20;

/// A database with one account.
#[derive(Clone, Default)]
struct Bank {
    spent: Arc<AtomicU64>,
    loads: Arc<AtomicU64>,
}

impl Bank {
    async fn load(&self) -> Row {
        self.loads.fetch_add(1, SeqCst);
        let spent = self.spent.load(SeqCst);
        sleep(QUERY).await;
        Row { spent }
    }

    async fn spend(&self, row: &Row) {
        sleep(QUERY).await;
        self.spent.store(row.spent + 1, SeqCst);
    }
}

#[derive(Clone)]
struct Row {
    spent: u64,
}

impl LockResource for Row {
    fn lock_key(&self) -> Key {
        Key::hashed("account:7")
    }
}

impl FromRequestParts<Bank> for Row {
    type Rejection = Infallible;

    async fn from_request_parts(_: &mut Parts, bank: &Bank) -> Result<Self, Infallible> {
        Ok(bank.load().await)
    }
}

impl OptionalFromRequestParts<Bank> for Row {
    type Rejection = Infallible;

    async fn from_request_parts(_: &mut Parts, bank: &Bank) -> Result<Option<Self>, Infallible> {
        Ok(Some(bank.load().await))
    }
}

/// Keeps its row in the extensions, for later extractors.
struct Cached(Row);
delegate_lock_resource!(Cached);

impl FromRequestParts<Bank> for Cached {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, bank: &Bank) -> Result<Self, Infallible> {
        if let Some(row) = parts.extensions.get::<Row>() {
            return Ok(Self(row.clone()));
        }
        let row = bank.load().await;
        parts.extensions.insert(row.clone());
        Ok(Self(row))
    }
}

/// Reads the body, and then loads the row.
struct Posted(Row, Bytes);
delegate_lock_resource!(Posted);

impl FromRequest<Bank> for Posted {
    type Rejection = StatusCode;

    async fn from_request(request: Request, bank: &Bank) -> Result<Self, StatusCode> {
        let body = Bytes::from_request(request, bank).await.map_err(|error| error.status())?;
        Ok(Self(bank.load().await, body))
    }
}

impl OptionalFromRequest<Bank> for Posted {
    type Rejection = StatusCode;

    async fn from_request(request: Request, bank: &Bank) -> Result<Option<Self>, StatusCode> {
        <Self as FromRequest<Bank>>::from_request(request, bank).await.map(Some)
    }
}

fn instance(redlock: &Redlock, bank: &Bank, route: MethodRouter<Bank>) -> Router {
    let locks = RedlockLayer::scope_only(redlock.clone()).wait(Duration::from_secs(5));
    Router::new().route("/{id}", route).layer(locks).with_state(bank.clone())
}

fn once() -> IdempotencyLayer {
    IdempotencyLayer::new(Redlock::in_memory(), MemoryRecords::new()).shared_between_callers()
}

async fn post_to(app: &Router, idempotency_key: usize, body: impl Into<Body>) -> Response {
    let request = Request::post("/7").header("content-type", "application/json");
    let request = request.header("idempotency-key", idempotency_key).body(body.into()).unwrap();
    app.clone().oneshot(request).await.unwrap()
}

async fn spend<A: LockAccess>(bank: State<Bank>, row: Locked<Row, A>) {
    bank.spend(&row).await;
}

#[tokio::test(start_paused = true)]
async fn a_row_that_is_loaded_inside_of_locked_loses_no_update() {
    type Db = State<Bank>;
    let plain = || post(async |bank: Db, row: Locked<Row>| bank.spend(&row).await);
    let routes = [
        ("plain", plain()),
        ("recorded", plain().layer(once())),
        ("writer", post(spend::<Write>)),
        ("one permit", post(spend::<Permits<1>>)),
        ("cached", post(async |bank: Db, row: Locked<Cached>| bank.spend(&row.0).await)),
        ("body", post(async |bank: Db, row: Locked<Posted>| bank.spend(&row.0).await)),
        (
            "optional",
            post(async |bank: Db, row: Option<Locked<Row>>| bank.spend(&row.unwrap()).await),
        ),
        (
            "optional body",
            post(async |bank: Db, row: Option<Locked<Posted>>| bank.spend(&row.unwrap().0).await),
        ),
        (
            "beside a path",
            post(async |bank: Db, pair: Locked<(Path<AccountId>, Row)>| bank.spend(&pair.1).await),
        ),
        (
            "beside a body",
            post(async |bank: Db, pair: Locked<(Row, Json<AccountId>)>| bank.spend(&pair.0).await),
        ),
    ];

    for (name, route) in routes {
        let bank = Bank::default();
        let app = instance(&Redlock::in_memory(), &bank, route);

        let responses = join_all((0..20).map(|number| post_to(&app, number, "\"7\""))).await;

        assert!(responses.iter().all(|response| response.status() == 200), "{name}");
        assert_eq!(bank.spent.load(SeqCst), 20, "{name}");
    }
}

/// Has the only connection of a pool.
struct Connected(Row, #[expect(dead_code)] OwnedSemaphorePermit);
delegate_lock_resource!(Connected);

impl FromRequestParts<Arc<Semaphore>> for Connected {
    type Rejection = Infallible;

    async fn from_request_parts(_: &mut Parts, pool: &Arc<Semaphore>) -> Result<Self, Infallible> {
        let connection = Arc::clone(pool).acquire_owned().await.unwrap();
        Ok(Self(Row { spent: 0 }, connection))
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_waits_for_its_lock_keeps_no_connection() {
    let redlock = Redlock::in_memory();
    let pool = Arc::new(Semaphore::new(1));
    let locks = RedlockLayer::scope_only(redlock.clone()).wait(Duration::from_secs(5));
    let route = post(async |_: Locked<Connected>| ());
    let app = Router::new().route("/{id}", route).layer(locks).with_state(Arc::clone(&pool));
    let held = redlock.lock("account:7").await.unwrap();

    let release = async {
        sleep(Duration::from_secs(1)).await;
        assert_eq!(pool.available_permits(), 1);
        held.release().await;
    };
    let (response, ()) = tokio::join!(post_to(&app, 0, ""), release);

    assert_eq!(response.status(), StatusCode::OK);
}

/// Has the keys that the path lists for the first load, and then those after the `-`.
struct Moving(Vec<Key>);

impl LockResource for Moving {
    fn lock_key(&self) -> Key {
        self.0[0].clone()
    }

    fn further_keys(&self) -> Vec<Key> {
        self.0[1..].to_vec()
    }
}

impl FromRequestParts<Bank> for Moving {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, bank: &Bank) -> Result<Self, Infallible> {
        let (first, later) = parts.uri.path()[1..].split_once('-').unwrap();
        let names = if bank.loads.fetch_add(1, SeqCst) == 0 { first } else { later };
        Ok(Self(names.bytes().map(|name| Key::hashed([name])).collect()))
    }
}

/// Returns a service that answers with the keys of its leases.
fn moving(bank: &Bank) -> Router {
    let keys = async |moving: Locked<Moving>| -> Vec<u8> {
        moving.leases().iter().flat_map(|lease| lease.key().as_bytes().to_vec()).collect()
    };
    instance(&Redlock::in_memory(), bank, post(keys).layer(once()))
}

async fn move_keys(app: &Router, change: &str) -> Response {
    let request = Request::post(format!("/{change}")).header("idempotency-key", "1");
    app.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_row_that_has_gained_a_key_gets_a_423_and_its_retry_runs() {
    for (change, later) in [("a-b", "b"), ("a-ab", "ab"), ("ab-ac", "ac")] {
        let app = moving(&Bank::default());

        let refused = move_keys(&app, change).await;
        let retry = move_keys(&app, change).await;

        assert_eq!(refused.status(), StatusCode::LOCKED, "{change}");
        assert!(refused.headers().contains_key("retry-after"), "{change}");
        assert_eq!(text(retry).await, later, "{change}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_row_whose_keys_are_all_locked_gets_their_leases_in_its_own_order() {
    for (change, later) in [("ab-ab", "ab"), ("ab-ba", "ba"), ("abc-ca", "ca"), ("aab-bab", "bab")]
    {
        let response = move_keys(&moving(&Bank::default()), change).await;

        assert_eq!(text(response).await, later, "{change}");
    }
}

fn in_frames(size: usize) -> Body {
    let bytes: Vec<u8> = (0..size).map(|place| (place % 251) as u8).collect();
    let frames: Vec<_> = bytes.chunks(50_000).map(Bytes::copy_from_slice).collect();
    Body::from_stream(stream::iter(frames.into_iter().map(Ok::<_, Infallible>)))
}

async fn bytes_of(body: Body) -> Bytes {
    body.collect().await.unwrap().to_bytes()
}

#[tokio::test(start_paused = true)]
async fn the_second_extraction_reads_the_same_body_up_to_2_mib() {
    for size in [0, 1, 120_000, 2 * MIB] {
        let bank = Bank::default();
        let echo = post(async |posted: Locked<Posted>| posted.1.clone());
        let app = instance(&Redlock::in_memory(), &bank, echo);

        let response = post_to(&app, 0, in_frames(size)).await;

        assert!(bytes_of(response.into_body()).await == bytes_of(in_frames(size)).await, "{size}");
        assert_eq!(bank.loads.load(SeqCst), 2, "{size}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_body_that_cannot_be_replayed_gives_the_handler_no_stale_row() {
    let bank = Bank::default();
    let route = post(async |bank: State<Bank>, row: Locked<Posted>| bank.spend(&row.0).await);
    let usual = instance(&Redlock::in_memory(), &bank, route);
    let generous = usual.clone().layer(DefaultBodyLimit::disable());

    let limited = post_to(&usual, 0, in_frames(2 * MIB + 1)).await;
    let unlimited = post_to(&generous, 0, in_frames(2 * MIB + 1)).await;

    assert_eq!(limited.status(), StatusCode::PAYLOAD_TOO_LARGE);
    assert_eq!(unlimited.status(), StatusCode::INTERNAL_SERVER_ERROR);
    let problem = problem(unlimited).await;
    assert!(problem["detail"].as_str().unwrap().contains("`extracts_again`"), "{problem}");
    assert_eq!(bank.spent.load(SeqCst), 0);
}

/// Reads as many frames as the path says, ignores errors, and leaves the rest to the handler.
struct Peeked {
    row: Row,
    head: Vec<u8>,
    trailers: Option<HeaderMap>,
    has_failed: bool,
    length: Option<u64>,
    rest: Body,
}
delegate_lock_resource!(Peeked.row);

impl FromRequest<Bank> for Peeked {
    type Rejection = Infallible;

    async fn from_request(request: Request, bank: &Bank) -> Result<Self, Infallible> {
        let frames: usize = request.uri().path()[1..].parse().unwrap();
        let rest = request.into_body();
        let length = rest.size_hint().exact();
        let row = bank.load().await;
        let mut peeked =
            Self { row, head: Vec::new(), trailers: None, has_failed: false, length, rest };
        for _ in 0..frames {
            match peeked.rest.frame().await.map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(data))) => peeked.head.extend(data),
                Some(Ok(Err(frame))) => peeked.trailers = frame.into_trailers().ok(),
                Some(Err(_)) => peeked.has_failed = true,
                None => break,
            }
        }
        Ok(peeked)
    }
}

#[tokio::test(start_paused = true)]
async fn the_second_extraction_gets_the_length_the_trailers_and_the_error_of_the_body() {
    let describe = async |peeked: Locked<Peeked>| {
        let Peeked { head, trailers, has_failed, length, .. } = peeked.into_inner();
        format!("{} {} {has_failed} {length:?}", head.escape_ascii(), trailers.is_some())
    };
    let app = instance(&Redlock::in_memory(), &Bank::default(), post(describe));
    let ending_with = |last: io::Result<Frame<Bytes>>| {
        Body::new(StreamBody::new(stream::iter([Ok(Frame::data(Bytes::from("ab"))), last])))
    };

    for (body, expected) in [
        (Body::from("ab"), "ab false false Some(2)"),
        (ending_with(Ok(Frame::trailers(HeaderMap::new()))), "ab true false"),
        (ending_with(Err(io::Error::other("reset"))), "ab false true"),
    ] {
        let seen = text(post_to(&app, 0, body).await).await;
        assert!(seen.starts_with(expected), "{seen}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_extractor_that_reads_only_the_beginning_passes_on_a_body_of_any_size() {
    let echo = async |peeked: Locked<Peeked>| {
        let Peeked { head, rest, .. } = peeked.into_inner();
        [head, bytes_of(rest).await.to_vec()].concat()
    };
    let app = instance(&Redlock::in_memory(), &Bank::default(), post(echo));

    let response = post_to(&app, 0, in_frames(3 * MIB)).await;

    assert!(bytes_of(response.into_body()).await == bytes_of(in_frames(3 * MIB)).await);
}

/// Spends a credit whenever it is extracted.
struct Paid(Row);

impl LockResource for Paid {
    fn lock_key(&self) -> Key {
        self.0.lock_key()
    }

    fn extracts_again() -> bool {
        false
    }
}

impl FromRequest<Bank> for Paid {
    type Rejection = Infallible;

    async fn from_request(request: Request, bank: &Bank) -> Result<Self, Infallible> {
        bytes_of(request.into_body()).await;
        Ok(Self(bank.load().await))
    }
}

#[tokio::test(start_paused = true)]
async fn an_extractor_that_opts_out_or_has_several_permits_runs_once_with_any_body() {
    let routes = [
        ("opted out", post(async |_: Locked<Paid>| ())),
        ("beside a path", post(async |_: Locked<(Path<AccountId>, Paid)>| ())),
        ("permits", post(async |_: Locked<Row, Permits<2>>| ())),
        ("permits with a body", post(async |_: Locked<Posted, Permits<2>>| ())),
    ];

    for (name, route) in routes {
        let bank = Bank::default();
        let app = instance(&Redlock::in_memory(), &bank, route).layer(DefaultBodyLimit::disable());

        let response = post_to(&app, 0, in_frames(3 * MIB)).await;

        assert_eq!(response.status(), StatusCode::OK, "{name}");
        assert_eq!(bank.loads.load(SeqCst), 1, "{name}");
    }
}

#[test]
fn the_extractors_of_axum_run_once_and_a_wrapper_of_theirs_twice() {
    struct Wrapper(Path<AccountId>);
    delegate_lock_resource!(Wrapper);

    assert!(!Path::<AccountId>::extracts_again());
    assert!(!axum::extract::Query::<AccountId>::extracts_again());
    assert!(!axum::Form::<AccountId>::extracts_again());
    assert!(!Json::<AccountId>::extracts_again());
    assert!(!axum::Extension::<AccountId>::extracts_again());
    assert!(Wrapper::extracts_again());

    let erased: &dyn LockResource = &Wrapper(Path(AccountId("7".into())));
    assert_eq!(erased.lock_key(), Key::hashed("account:7"));
}
