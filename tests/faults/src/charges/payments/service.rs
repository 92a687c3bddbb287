//! The routes for payments, with the handler and the recovery task that the manual recommends.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{FromRequestParts, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::routing::post;
use axum::{BoxError, Router};
use parking_lot::Mutex;
use redlock_core::Redlock;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tower_redlock::idempotency::{IdempotencyLayer, PendingRecord, Recovery};
use tower_redlock::layer::Detached;
use tower_redlock::records::RecordId;

use super::provider::{Decision, Provider};
use super::{LAG, MIN_AGE, Mishap, Order, TRY, Try, WITH_KEYS, WITHOUT_KEYS};
use crate::processes::Job;
use crate::report::Tally;

/// The part of a service that takes payments.
#[derive(Debug)]
pub(in crate::charges) struct Shop {
    app: App,
    detached: [Detached; 2],
    recovery: JoinSet<()>,
}

#[derive(Clone, Debug)]
struct App {
    provider: Provider,
    recovered: Arc<Mutex<Tally>>,
}

impl Shop {
    /// Starts the recovery, and returns the routes.
    pub(in crate::charges) async fn open(redlock: &Redlock, job: &Job) -> (Self, Router) {
        let provider = Provider::open(&job.folder).await.expect("the provider can be opened");
        let [at_once, delayed] = [Duration::ZERO, LAG].map(|delay| {
            IdempotencyLayer::new(redlock.clone(), provider.records())
                .caller(|_: &Parts| "shop")
                .rerun_after(delay)
                .keep_for(Duration::MAX)
                .lock(|lock| Ok(lock.log_keys(true)))
                .expect("valid settings")
        });
        let app = App { provider, recovered: Arc::default() };
        let mut recovery = JoinSet::new();
        let task = app.clone();
        // Both layers have one store, so this task recovers the requests of both.
        let recover = move |all, id| recover(task.clone(), all, id);
        recovery.spawn(at_once.recovery().run(MIN_AGE, recover));
        let detached = [at_once.detached(), delayed.detached()];
        let routes = Router::new()
            .route(WITH_KEYS, post(pay).route_layer(at_once))
            .route(WITHOUT_KEYS, post(pay).route_layer(delayed))
            .with_state(app.clone());
        (Self { app, detached, recovery }, routes)
    }

    /// Ends the running payments and the recovery. Returns what the recovery has done.
    pub(in crate::charges) async fn close(mut self) -> Tally {
        self.recovery.shutdown().await;
        for detached in &self.detached {
            detached.finished().await;
        }
        self.app.provider.close().await;
        self.app.recovered.lock().clone()
    }
}

impl App {
    async fn charge(&self, reference: &str, order: Order, this: Try) -> Option<Decision> {
        if this.mishap == Some(Mishap::CallLost) {
            return None;
        }
        let decision = self.provider.charge(reference, order, this.sent_at).await.ok().flatten();
        assert!(this.mishap != Some(Mishap::Panic), "a handler that panics after it charged");
        decision.filter(|_| this.mishap != Some(Mishap::AnswerLost))
    }
}

impl<S: Sync> FromRequestParts<S> for Try {
    type Rejection = StatusCode;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, StatusCode> {
        let this: Self = serde_json::from_slice(parts.headers[TRY].as_bytes()).expect("JSON");
        match this.mishap {
            Some(Mishap::ArgumentFails(code)) => Err(StatusCode::from_u16(code).expect("a status")),
            _ => Ok(this),
        }
    }
}

async fn pay(
    State(app): State<App>,
    this: Try,
    record: PendingRecord,
    order: String,
) -> Result<StatusCode, StatusCode> {
    let order = order.parse().map_err(|_| StatusCode::BAD_REQUEST)?;
    let reference = record.id().reference();
    let decision = record.run(async {
        if record.is_rerun()
            && let Some(decision) = app.provider.find(&reference).await?
        {
            return Ok(decision);
        }
        app.charge(&reference, order, this).await.ok_or_else(|| BoxError::from("no answer"))
    });
    decision.await.map(answer).map_err(|_| StatusCode::BAD_GATEWAY)
}

async fn recover(app: App, recovery: Recovery, id: RecordId) -> Result<(), BoxError> {
    // Faults are so frequent that each pass meets one, and would fail for all its remaining
    // requests.
    let request = loop {
        match recovery.lock(&id).await {
            Ok(Some(request)) => break request,
            Ok(None) => return Ok(()),
            Err(_) => sleep(Duration::from_millis(100)).await,
        }
    };
    let (step, result) = match app.provider.find(&id.reference()).await? {
        Some(decision) => ("complete", request.complete_with(answer(decision)).await?),
        None => ("abort", request.abort().await?),
    };
    app.recovered.lock().count(&format!("recovery: {step} {result:?}"));
    Ok(())
}

fn answer(decision: Decision) -> StatusCode {
    match decision {
        Decision::Paid => StatusCode::CREATED,
        Decision::Declined => StatusCode::PAYMENT_REQUIRED,
    }
}
