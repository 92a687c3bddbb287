//! Notices that a layer has stopped a handler. Its keys then stay locked for one TTL on purpose, so
//! the checks for keys that are left behind have to wait.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};
use tower_redlock::layer::RejectionKind;

/// The time in which the servers learn for how long they have to keep a key.
const ROUND_TRIPS: Duration = Duration::from_millis(200);

#[derive(Clone, Debug)]
pub(super) struct Stops {
    ttl: Duration,
    kept_until: Arc<Mutex<Instant>>,
}

impl Stops {
    pub(super) fn new(ttl: Duration) -> Self {
        Self { ttl, kept_until: Arc::new(Mutex::new(Instant::now())) }
    }

    fn note(&self) {
        *self.kept_until.lock() = Instant::now() + self.ttl + ROUND_TRIPS;
    }

    pub(super) fn keep_keys(&self) -> bool {
        *self.kept_until.lock() > Instant::now()
    }

    pub(super) async fn wait_for_kept_keys(&self) {
        let kept_until = *self.kept_until.lock();
        sleep_until(kept_until).await;
    }
}

/// Notes a stop if it is dropped before its handler has returned or panicked.
struct Unfinished(Option<Stops>);

impl Drop for Unfinished {
    fn drop(&mut self) {
        if let Some(stops) = &self.0
            && !std::thread::panicking()
        {
            stops.note();
        }
    }
}

/// A middleware inside of a layer, which also sees the stop of a handler whose client has left.
pub(super) async fn inside(State(stops): State<Stops>, request: Request, next: Next) -> Response {
    let mut unfinished = Unfinished(Some(stops));
    let response = next.run(request).await;
    unfinished.0 = None;
    response
}

/// A middleware around the layers, which also sees a loss before or after the handler.
pub(super) async fn outside(State(stops): State<Stops>, request: Request, next: Next) -> Response {
    let response = next.run(request).await;
    if response.extensions().get() == Some(&RejectionKind::Lost) {
        stops.note();
    }
    response
}
