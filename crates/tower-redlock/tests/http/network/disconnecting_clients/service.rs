//! The service of a case. Its database answers only after the client has left.

use std::convert::Infallible;
use std::mem;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Extension, Router};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use http::StatusCode;
use http::request::Parts;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use redlock_core::{Key, Redlock};
use redlock_tests::HANG;
use tokio::task::yield_now;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tonic::Streaming;
use tonic::codec::Codec;
use tonic_prost::ProstCodec;
use tower_http::limit::RequestBodyLimitLayer;
use tower_redlock::fencing::{FenceLayer, MemoryFences};
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::MemoryRecords;
use tower_redlock::{LockResource, Locked, RedlockLayer};

use super::case::{Case, Handler, Moment, Outer, PARTS, Protocol, Stack, Timeout};

#[derive(Debug)]
pub(super) struct Outcome {
    pub(super) has_begun: bool,
    pub(super) has_finished: bool,
    pub(super) has_stored_half: bool,
    /// Whether the innermost lock is still held when nothing of the request is left.
    pub(super) keeps_key: bool,
}

/// One request on its way through the service. Each token is an event.
pub(super) struct Run {
    case: Case,
    /// Keeps the keys and records of the runs apart.
    id: u64,
    pub(super) arrived: CancellationToken,
    pub(super) begun: CancellationToken,
    pub(super) deadline: CancellationToken,
    /// The server has dropped the request, or its response.
    pub(super) ended: CancellationToken,
    database_answers: CancellationToken,
    finished: CancellationToken,
    alive: TaskTracker,
    uncommitted: Mutex<Vec<String>>,
    stored: Mutex<Vec<String>>,
}

impl Run {
    pub(super) fn new(case: Case) -> Arc<Self> {
        Arc::new(Self {
            case,
            id: fastrand::u64(..),
            arrived: CancellationToken::new(),
            begun: CancellationToken::new(),
            deadline: CancellationToken::new(),
            ended: CancellationToken::new(),
            database_answers: CancellationToken::new(),
            finished: CancellationToken::new(),
            alive: TaskTracker::new(),
            uncommitted: Mutex::default(),
            stored: Mutex::default(),
        })
    }

    /// Lets the database answer, and waits until nothing of the request is left.
    pub(super) async fn finish(&self, redlock: &Redlock) -> Outcome {
        self.database_answers.cancel();
        self.alive.close();
        self.alive.wait().await;
        let keeps_key = redlock.inspect(self.key("a")).await.unwrap().held;
        Outcome {
            has_begun: self.begun.is_cancelled(),
            has_finished: self.finished.is_cancelled(),
            has_stored_half: self.stored.lock().iter().any(|body| *body != PARTS.concat()),
            keeps_key,
        }
    }

    fn key(&self, name: &str) -> Key {
        Key::hashed(format!("{name}:{}", self.id))
    }

    async fn statement(&self) {
        // Even a database that answers at once is on the other side of a socket.
        yield_now().await;
        self.database_answers.cancelled().await;
    }

    async fn store(&self, body: String) {
        self.statement().await;
        let is_in_transaction = self.case.outer == Outer::Transaction;
        let table = if is_in_transaction { &self.uncommitted } else { &self.stored };
        table.lock().push(body);
    }
}

/// The extension of a request. Whatever may still work for the request has a clone.
#[derive(Clone)]
struct Context {
    run: Arc<Run>,
    _alive: TaskTrackerToken,
}

impl LockResource for Context {
    fn lock_key(&self) -> Key {
        self.run.key("a")
    }
}

pub(super) fn app(run: &Arc<Run>, stack: Stack, redlock: &Redlock) -> Router {
    let id = run.id;
    let lock = |name| {
        let key = run.key(name);
        RedlockLayer::new(redlock.clone(), move |_: &Parts| key.clone())
    };
    let timeout = |place| from_fn_with_state((Arc::clone(run), place), time_out);
    let once = || {
        let once = IdempotencyLayer::new(redlock.clone(), MemoryRecords::new());
        // With this limit, the layer does not hold a stream back until its end.
        once.caller(move |_: &Parts| id.to_string()).optional().max_response_body(1)
    };
    let with_argument = async |context: Locked<Extension<Context>>, body: Body| {
        handle(Extension(context.0.clone()), body).await
    };
    let route = if stack == Stack::Locked { post(with_argument) } else { post(handle) };
    let route = route.route_layer(timeout(Timeout::Inside));
    let route = match stack {
        Stack::Bare => route,
        Stack::Lock | Stack::NestedLocks => route.route_layer(lock("a")),
        Stack::IdempotencyWithKey | Stack::IdempotencyWithoutKey => route.route_layer(lock("a")),
        Stack::Locked => route.route_layer(RedlockLayer::scope_only(redlock.clone())),
        Stack::FinishWithin => route.route_layer(lock("a").finish_within(HANG).unwrap()),
        Stack::Fence => route.route_layer(FenceLayer::new(MemoryFences::new(), |_: &Parts| "a")),
    };
    let route = route.route_layer(timeout(Timeout::Between));
    let route = match stack {
        Stack::NestedLocks => route.route_layer(lock("b")),
        Stack::IdempotencyWithKey | Stack::IdempotencyWithoutKey => route.route_layer(once()),
        _ => route,
    };
    let route = match run.case.outer {
        Outer::Nothing => route,
        Outer::BodyLimit => route.route_layer(RequestBodyLimitLayer::new(1024)),
        Outer::Transaction => route.route_layer(from_fn(commit)),
    };
    let route = route.route_layer(timeout(Timeout::Outside));
    Router::new().route("/", route).layer(from_fn_with_state(Arc::clone(run), observe))
}

/// Drops the request at its deadline, if the case has its timeout in this place.
async fn time_out(
    State((run, place)): State<(Arc<Run>, Timeout)>,
    request: Request,
    next: Next,
) -> Response {
    if place != run.case.timeout {
        return next.run(request).await;
    }
    let response = run.deadline.run_until_cancelled(next.run(request)).await;
    response.unwrap_or_else(|| StatusCode::GATEWAY_TIMEOUT.into_response())
}

/// Reports the beginning and the end of the request.
async fn observe(State(run): State<Arc<Run>>, mut request: Request, next: Next) -> Response {
    let end = run.ended.clone().drop_guard();
    request.extensions_mut().insert(Context { run: Arc::clone(&run), _alive: run.alive.token() });
    run.arrived.cancel();
    let response = next.run(request).await;
    let with_end = move |frame| {
        let _dropped_with_the_body = &end;
        frame
    };
    response.map(|body| Body::new(body.map_frame(with_end)))
}

async fn commit(Extension(context): Extension<Context>, request: Request, next: Next) -> Response {
    let response = next.run(request).await;
    if response.status().is_success() {
        yield_now().await;
        let written = mem::take(&mut *context.run.uncommitted.lock());
        context.run.stored.lock().extend(written);
    }
    response
}

async fn handle(Extension(context): Extension<Context>, body: Body) -> Result<Body, StatusCode> {
    let run = Arc::clone(&context.run);
    let mut parts = parts_of(body, run.case.protocol);
    run.begun.cancel();
    match run.case.handler {
        Handler::ReadsWhole => run.store(parts.try_collect().await?).await,
        Handler::ReadsInLoop => {
            let mut body = String::new();
            while let Some(Ok(part)) = parts.next().await {
                body += &part;
            }
            run.store(body).await;
        }
        Handler::NeverReads => run.statement().await,
        Handler::WritesTwice => {
            run.statement().await;
            run.store(parts.try_collect().await?).await;
        }
        Handler::Streams => {
            let body = parts.try_collect().await?;
            if run.case.moment != Moment::DuringResponse {
                run.statement().await;
            }
            return Ok(stream_that_stores(context, body));
        }
    }
    run.finished.cancel();
    Ok(Body::empty())
}

fn stream_that_stores(context: Context, body: String) -> Body {
    let first = stream::iter(["begun"]);
    let last = stream::once(async move {
        let context = context;
        context.run.store(body).await;
        context.run.finished.cancel();
        "stored"
    });
    Body::from_stream(first.chain(last).map(Ok::<_, Infallible>))
}

fn parts_of(body: Body, protocol: Protocol) -> BoxStream<'static, Result<String, StatusCode>> {
    if protocol == Protocol::Grpc {
        let decoder = ProstCodec::<String, String>::default().decoder();
        let messages = Streaming::new_request(decoder, body, None, None);
        return messages.map_err(|_| StatusCode::BAD_REQUEST).boxed();
    }
    let chunks = body.into_data_stream().map_ok(|chunk| String::from_utf8(chunk.into()).unwrap());
    chunks.map_err(|_| StatusCode::BAD_REQUEST).boxed()
}
