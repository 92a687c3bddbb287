//! The delay of `rerun_after`, with a provider that has no idempotency keys and whose search lags.

mod clients;
mod nested_layers;
mod outcomes;
#[cfg(all(feature = "bb8-redis", feature = "postgres", feature = "sqlite"))]
mod real_stores;
mod rules;
mod store_faults;
mod store_view;

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, post};
use axum::{Extension, Router};
use http::StatusCode;
use http::header::RETRY_AFTER;
use http::request::Builder;
use parking_lot::Mutex;
use redlock_core::config::Safety;
use redlock_core::{Config, Redlock};
use tokio::time::{Instant, sleep, timeout};
use tower::ServiceExt;
use tower_redlock::IdempotencyLayer;
use tower_redlock::idempotency::PendingRecord;
use tower_redlock::layer::RejectionKind;
use tower_redlock::records::{MemoryRecords, RecordStore};

use crate::keyed;

const MINUTE: Duration = Duration::from_mins(1);
const SEARCH_LAG: Duration = Duration::from_mins(60);
const DELAY: Duration = Duration::from_mins(70);

const BOTH_MODES: [Safety; 2] = [Safety::Guarded, Safety::Plain];

/// A request extension that says how a run ends.
#[derive(Clone, Copy, Debug)]
enum Fault {
    /// The run calls `discard` before its work.
    Discard,
    /// The run fails with a 502 before it reaches the provider.
    Unreachable,
    /// The provider has the charge, and the work fails with this status.
    Error(u16),
    /// The provider has the charge, and the handler panics.
    Panic,
    /// The provider has the charge, and never answers.
    Hang,
}

/// A request extension that makes a run wait before it calls the provider.
#[derive(Clone, Copy)]
struct Slow(Duration);

/// A payment handler and its provider.
#[derive(Clone)]
struct Shop {
    search_lag: Duration,
    /// The answer for each charge that the provider has decided.
    decision: StatusCode,
    charges: Arc<Mutex<Vec<Instant>>>,
    /// The `is_rerun` of each run.
    runs: Arc<Mutex<Vec<bool>>>,
}

impl Shop {
    fn new() -> Self {
        Self {
            search_lag: SEARCH_LAG,
            decision: StatusCode::CREATED,
            charges: Arc::default(),
            runs: Arc::default(),
        }
    }

    fn route(&self) -> MethodRouter {
        let shop = self.clone();
        post(async move |record, fault: Option<Extension<Fault>>, slow: Option<Extension<Slow>>| {
            shop.pay(record, fault.map(|fault| fault.0), slow.map(|slow| slow.0)).await
        })
    }

    fn app(&self, layer: IdempotencyLayer) -> Router {
        Router::new().route("/", self.route()).layer(layer)
    }

    async fn pay(
        self,
        record: PendingRecord,
        fault: Option<Fault>,
        slow: Option<Slow>,
    ) -> Response {
        self.runs.lock().push(record.is_rerun());
        if let Some(Fault::Discard) = fault {
            return record.discard(StatusCode::SERVICE_UNAVAILABLE.into_response());
        }
        let work = async {
            if let Some(Slow(pause)) = slow {
                sleep(pause).await;
            }
            if let Some(Fault::Unreachable) = fault {
                return Err(StatusCode::BAD_GATEWAY);
            }
            if record.is_rerun() && self.finds_charge() {
                return Ok(self.decision);
            }
            self.charges.lock().push(Instant::now());
            match fault {
                Some(Fault::Error(status)) => Err(StatusCode::from_u16(status).unwrap()),
                Some(Fault::Panic) => panic!("this panic is part of the test"),
                Some(Fault::Hang) => pending().await,
                _ => Ok(self.decision),
            }
        };
        record.run(work).await.into_response()
    }

    fn finds_charge(&self) -> bool {
        self.charges.lock().iter().any(|charge| charge.elapsed() >= self.search_lag)
    }

    fn charges(&self) -> usize {
        self.charges.lock().len()
    }

    fn runs(&self) -> Vec<bool> {
        self.runs.lock().clone()
    }
}

fn redlock(safety: Safety) -> Redlock {
    Redlock::new(Config::memory().safety(safety).build().unwrap())
}

/// A layer with the default policy. Its retries wait until an interrupted run has released its
/// lock.
fn refusing(redlock: &Redlock, store: impl RecordStore) -> IdempotencyLayer {
    IdempotencyLayer::new(redlock.clone(), store).shared_between_callers().wait(MINUTE / 4)
}

fn delayed(redlock: &Redlock, store: impl RecordStore) -> IdempotencyLayer {
    refusing(redlock, store).rerun_after(DELAY)
}

/// A layer with the delay, and with its own locks and records.
fn layer() -> IdempotencyLayer {
    delayed(&Redlock::in_memory(), MemoryRecords::new())
}

fn request() -> Builder {
    keyed("payment")
}

/// Returns the response, or `None` after a panic. A run may take hours of virtual time.
async fn try_send(app: &Router, request: Builder) -> Option<Response> {
    let response = tokio::spawn(app.clone().oneshot(request.body(Body::empty()).unwrap()));
    let response = timeout(10 * DELAY, response).await.expect("a response in time");
    response.ok().map(Result::unwrap)
}

async fn retry(app: &Router) -> Response {
    try_send(app, request()).await.unwrap()
}

/// Sends the request with a fault, and returns its status, or `None` after a panic.
async fn fail(app: &Router, fault: Fault) -> Option<u16> {
    let response = try_send(app, request().extension(fault)).await?;
    Some(response.status().as_u16())
}

/// Retries each minute, at the instances in turn, until the provider's decision arrives.
async fn poll(instances: &[&Router]) -> StatusCode {
    for app in instances.iter().cycle().take(300) {
        let status = retry(app).await.status();
        if matches!(status, StatusCode::CREATED | StatusCode::PAYMENT_REQUIRED) {
            return status;
        }
        sleep(MINUTE).await;
    }
    panic!("no decision after 300 retries");
}

/// Returns the `Retry-After` of an `outcome-pending`.
#[track_caller]
fn asked_wait<B>(response: &http::Response<B>) -> Duration {
    let kind = response.extensions().get::<RejectionKind>();
    assert_eq!(kind, Some(&RejectionKind::OutcomePending), "{}", response.status());
    Duration::from_secs(response.headers()[RETRY_AFTER].to_str().unwrap().parse().unwrap())
}

/// Retries, and returns the asked wait in minutes. It is rounded, because stored times are whole
/// seconds.
async fn minutes_left(app: &Router) -> u64 {
    let wait = asked_wait(&retry(app).await);
    (wait + MINUTE / 2).as_secs() / 60
}
