//! A simulated payment provider, which can be slow and can fail. It keeps its charges in memory.

use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::map_response;
use axum::routing::{get, post, put};
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tower_redlock::idempotency::HEADER;

use crate::extract::JsonObject;
use crate::problem::{self, Problem, Result};
use crate::provider::{DemoHeaders, MAX_DELAY_MS};

/// The behavior of the simulated provider. `PUT /behavior` changes it.
#[derive(clap::Args, Clone, Copy, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Behavior {
    /// Duration of a charge in milliseconds
    #[arg(long, default_value_t = 50)]
    pub(crate) latency_ms: u64,
    /// Fraction of requests that fail before the charge, from 0 to 1
    #[arg(long, default_value_t = 0.0)]
    pub(crate) fail_before: f64,
    /// Fraction of requests that fail after the charge, from 0 to 1
    #[arg(long, default_value_t = 0.0)]
    pub(crate) fail_after: f64,
}

#[derive(Debug, Default)]
struct Simulation {
    behavior: Behavior,
    /// Charges by payment id.
    charges: HashMap<String, Charge>,
    /// The ids of the payments whose answers are lost.
    unanswered: HashSet<String>,
    /// The ids of the payments with each label.
    labels: HashMap<u64, HashSet<String>>,
    /// Requests for a charge, including repeated and failed ones.
    requests: u64,
}

type Shared = Arc<Mutex<Simulation>>;

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
struct Charge {
    account: String,
    amount_cents: i64,
}

/// Serves a provider that has no charges yet, until `stop` completes.
pub(crate) async fn serve(
    listener: TcpListener,
    behavior: Behavior,
    stop: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let simulation = Simulation { behavior, ..Simulation::default() };
    let router = Router::new()
        .route("/charges", post(charge).get(list))
        .route("/charges/{id}", get(find))
        .route("/charges/labeled/{label}", get(list_labeled))
        .route("/behavior", put(set_behavior))
        .route("/healthz", get(async || "ok"))
        .layer(map_response(problem::from_text))
        .with_state(Shared::new(simulation.into()));
    axum::serve(listener, router).with_graceful_shutdown(stop).await
}

async fn charge(
    State(simulation): State<Shared>,
    demo: DemoHeaders,
    headers: HeaderMap,
    JsonObject(charge): JsonObject<Charge>,
) -> Result<(StatusCode, Json<Value>), StatusCode> {
    let payment_id = headers.get(HEADER).and_then(|key| key.to_str().ok());
    let payment_id = payment_id.ok_or(StatusCode::BAD_REQUEST)?;
    let behavior = {
        let mut simulation = simulation.lock().await;
        simulation.requests += 1;
        // The label is saved even if this attempt fails, because the recovery sends no label.
        if let Some(label) = demo.label {
            simulation.labels.entry(label).or_default().insert(payment_id.into());
        }
        simulation.behavior
    };
    tokio::time::sleep(Duration::from_millis(demo.delay_ms.unwrap_or(behavior.latency_ms))).await;
    if fastrand::f64() < behavior.fail_before {
        return Err(StatusCode::SERVICE_UNAVAILABLE);
    }
    let mut simulation = simulation.lock().await;
    let charged = simulation.charges.entry(payment_id.into()).or_insert_with(|| charge.clone());
    if *charged != charge {
        return Err(StatusCode::UNPROCESSABLE_ENTITY);
    }
    if demo.lose_answers {
        simulation.unanswered.insert(payment_id.into());
    }
    if simulation.unanswered.contains(payment_id) {
        // A gateway in front of the provider sends this status if it gets no answer.
        return Err(StatusCode::GATEWAY_TIMEOUT);
    }
    if fastrand::f64() < behavior.fail_after {
        return Err(StatusCode::INTERNAL_SERVER_ERROR);
    }
    Ok((StatusCode::CREATED, Json(json!({ "reference": payment_id, "status": "charged" }))))
}

async fn find(
    State(simulation): State<Shared>,
    Path(payment_id): Path<String>,
) -> Result<Json<Value>, StatusCode> {
    let simulation = simulation.lock().await;
    let charge = simulation.charges.get(&payment_id).ok_or(StatusCode::NOT_FOUND)?;
    Ok(Json(json!({
        "reference": payment_id,
        "status": "charged",
        "account": charge.account,
        "amount_cents": charge.amount_cents,
    })))
}

/// Returns the charges by payment id, and the number of requests for a charge.
async fn list(State(simulation): State<Shared>) -> Json<Value> {
    let simulation = simulation.lock().await;
    Json(json!({ "charges": simulation.charges, "requests": simulation.requests }))
}

/// Returns the amounts in cents of the charges with this label.
async fn list_labeled(State(simulation): State<Shared>, Path(label): Path<u64>) -> Json<Vec<i64>> {
    let simulation = simulation.lock().await;
    let payment_ids = simulation.labels.get(&label).into_iter().flatten();
    let charges = payment_ids.filter_map(|id| simulation.charges.get(id));
    Json(charges.map(|charge| charge.amount_cents).collect())
}

async fn set_behavior(
    State(simulation): State<Shared>,
    JsonObject(behavior): JsonObject<Behavior>,
) -> Result<()> {
    let Behavior { latency_ms, fail_before, fail_after } = behavior;
    let is_share = |share: f64| (0.0..=1.0).contains(&share);
    if latency_ms > MAX_DELAY_MS || !is_share(fail_before) || !is_share(fail_after) {
        let detail = format!(
            "`latency_ms` must be at most {MAX_DELAY_MS}, and `fail_before` and `fail_after` from 0 to 1: {behavior:?}"
        );
        return Err(Problem::new(StatusCode::UNPROCESSABLE_ENTITY, detail));
    }
    simulation.lock().await.behavior = behavior;
    Ok(())
}
