//! The handler of all cases, which writes down what happens to it.

use std::convert::Infallible;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::{FromRequestParts, Request};
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt, stream};
use http::StatusCode;
use parking_lot::Mutex;
use redlock_core::testing::SimulatedServer;
use redlock_core::{Key, Redlock};
use tokio::time::{Instant, sleep, sleep_until};
use tower_redlock::{LockResource, LockScope, Locked};

use super::case::{ACCOUNT, Call, End, OwnLock};

/// A hanging handler returns at this time, which is later than all waits and limits together.
pub(super) const END_OF_HANGS: Duration = Duration::from_secs(20);

/// What has happened to one request. Times count from the start of the case.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    /// When the request had passed all layers.
    pub(super) began_at: Option<Duration>,
    /// The keys that the server had at that time.
    pub(super) keys_on_the_server: Vec<Key>,
    /// When the handler asked for its own lock.
    pub(super) asked_at: Option<Duration>,
    pub(super) locked_at: Option<Duration>,
    pub(super) refused_at: Option<Duration>,
    pub(super) has_fallback: bool,
    pub(super) was_unlocked_by_operator: bool,
    pub(super) has_done_its_work: bool,
    pub(super) ended_at: Option<Duration>,
    pub(super) was_dropped: bool,
    pub(super) seen: Seen,
    pub(super) seen_at: Duration,
}

/// What a client has got.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Seen {
    /// The client has left.
    #[default]
    Nothing,
    Status(StatusCode),
    BrokenBody,
    Error,
    Panic,
}

/// The request extension that connects a handler with its case.
#[derive(Clone)]
pub(super) struct Context {
    pub(super) call: Call,
    pub(super) history: Arc<Mutex<History>>,
    pub(super) start: Instant,
    pub(super) server: SimulatedServer,
    pub(super) redlock: Redlock,
}

impl LockResource for Context {
    fn lock_key(&self) -> Key {
        Key::hashed(ACCOUNT)
    }
}

impl Context {
    fn now(&self) -> Option<Duration> {
        Some(self.start.elapsed())
    }

    /// Waits for the handler's own lock, and returns the response to a refusal.
    async fn refusal_of<T>(
        &self,
        lock: impl Future<Output = Result<T, impl IntoResponse>>,
    ) -> Option<Response> {
        self.history.lock().asked_at = self.now();
        if let Err(rejection) = lock.await {
            self.history.lock().refused_at = self.now();
            return Some(rejection.into_response());
        }
        self.history.lock().locked_at = self.now();
        None
    }
}

/// Notes the end of a handler, also if it is dropped.
struct Running {
    context: Context,
    has_finished: bool,
}

impl Running {
    fn begin(context: Context) -> Self {
        let keys = context.server.holders().into_iter().map(|(key, _)| key);
        context.history.lock().keys_on_the_server = keys.collect();
        context.history.lock().began_at = context.now();
        Self { context, has_finished: false }
    }

    fn finish(mut self) {
        self.has_finished = true;
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let mut history = self.context.history.lock();
        history.ended_at = self.context.now();
        history.was_dropped = !self.has_finished;
    }
}

pub(super) async fn handle(request: Request) -> Result<Response, &'static str> {
    let (mut parts, _) = request.into_parts();
    let context: Context = parts.extensions.get().cloned().unwrap();
    let scope: LockScope = parts.extensions.get().cloned().unwrap();
    let Context { call, history, .. } = &context;
    let running = Running::begin(context.clone());
    history.lock().has_fallback = scope.fallback().is_some();

    let refusal = match call.own_lock {
        OwnLock::None => None,
        OwnLock::Argument => {
            let argument = Locked::<Extension<Context>>::from_request_parts(&mut parts, &());
            context.refusal_of(argument).await
        }
        OwnLock::Late { key, after, ignores_refusal } => {
            sleep(after).await;
            let refusal = context.refusal_of(scope.lock(key)).await;
            if ignores_refusal { None } else { refusal }
        }
    };
    history.lock().has_fallback |= scope.fallback().is_some();
    if let Some(refusal) = refusal {
        running.finish();
        return Ok(refusal);
    }

    sleep(call.works_for).await;
    if call.end == End::Hangs {
        sleep_until(context.start + END_OF_HANGS).await;
    }
    if call.end == End::LosesItsLock
        && let Some(lease) = scope.leases().pop()
    {
        history.lock().was_unlocked_by_operator = true;
        if context.redlock.unlock(lease.key().clone(), lease.token()).await.is_ok() {
            lease.lost().await;
        }
    }

    history.lock().has_done_its_work = true;
    running.finish();
    match call.end {
        End::Fails => Err("on purpose"),
        // Unlike `panic!`, this prints nothing.
        End::Panics => resume_unwind(Box::new("on purpose")),
        End::TimesOut => Ok(StatusCode::GATEWAY_TIMEOUT.into_response()),
        End::Streams => {
            let end = stream::once(sleep(Duration::from_millis(5))).filter_map(async |()| None);
            let frames = stream::iter(["done"]).chain(end).map(Ok::<_, Infallible>);
            Ok(Body::from_stream(frames).into_response())
        }
        End::Returns | End::Hangs | End::LosesItsLock => Ok("done".into_response()),
    }
}
