//! A payment provider that ignores idempotency keys, so that each second charge is visible.

use std::sync::{Arc, Mutex, MutexGuard};

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::get;
use axum::{Json, Router};
use redlock_tests::{HANG, eventually};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::Notify;

/// The step at which the provider holds a request.
#[derive(Clone, Copy, PartialEq)]
pub enum Step {
    BeforeCharge,
    AfterCharge,
    Renewals,
}

#[derive(Default)]
pub struct Books {
    /// Each has the fields `reference`, `id`, `customer`, `cents` and `state`.
    pub charges: Vec<Value>,
    pub lookups: usize,
    pub fails_lookups: bool,
    /// The number of requests for the invoice `rejected` that have got a 422.
    pub rejections: usize,
    pub accepts_rejected: bool,
    /// The day on which the test began, in days since 1970.
    pub today: u64,
    /// The day whose renewals get a 500.
    pub failing_day: Option<u64>,
    /// The worker and the day of each run of the nightly job.
    pub job_runs: Vec<(usize, u64)>,
    /// The invoices of each day.
    pub renewals: Vec<Value>,
    /// The next request that reaches this step waits for `release`.
    pub holds: Option<Step>,
    held_worker: Option<usize>,
}

#[derive(Clone, Default)]
pub struct Provider {
    books: Arc<Mutex<Books>>,
    released: Arc<Notify>,
}

impl Provider {
    /// Returns the URL, to which each worker appends its number.
    pub async fn serve(&self) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let app = Router::new()
            .route("/{worker}/charges/{reference}", get(find).post(charge))
            .route("/{worker}/renewals/{day}", get(renewals))
            .with_state(self.clone());
        tokio::spawn(axum::serve(listener, app).into_future());
        url
    }

    pub fn books(&self) -> MutexGuard<'_, Books> {
        self.books.lock().unwrap()
    }

    /// Returns the sorted invoice ids of all charges.
    pub fn charged(&self) -> Vec<String> {
        let id = |charge: &Value| charge["id"].as_str().unwrap().to_owned();
        let mut ids: Vec<_> = self.books().charges.iter().map(id).collect();
        ids.sort();
        ids
    }

    /// Waits until a request is held, and returns the number of its worker.
    pub async fn held_worker(&self) -> usize {
        eventually(HANG, "a request to be held", async || self.books().held_worker).await
    }

    pub fn release(&self) {
        self.released.notify_one();
    }

    async fn pass(&self, step: Step, worker: usize) {
        if self.books().holds.take_if(|held| *held == step).is_some() {
            self.books().held_worker = Some(worker);
            self.released.notified().await;
        }
    }
}

/// The invoices `declined`, `pending`, `rejected` and `lost-answer` do what their ids say. All
/// others are paid.
async fn charge(
    State(provider): State<Provider>,
    Path((worker, reference)): Path<(usize, String)>,
    Json(invoice): Json<Value>,
) -> Result<Json<Value>, StatusCode> {
    let id = invoice["id"].as_str().unwrap();
    if id == "rejected" && !provider.books().accepts_rejected {
        provider.books().rejections += 1;
        return Err(StatusCode::UNPROCESSABLE_ENTITY);
    }
    let state = if ["declined", "pending"].contains(&id) { id } else { "paid" };
    let charge = json!({
        "reference": reference,
        "id": id,
        "customer": invoice["customer"],
        "cents": invoice["cents"],
        "state": state,
    });
    provider.pass(Step::BeforeCharge, worker).await;
    provider.books().charges.push(charge.clone());
    provider.pass(Step::AfterCharge, worker).await;
    if id == "lost-answer" { Err(StatusCode::BAD_GATEWAY) } else { Ok(Json(charge)) }
}

async fn find(
    State(provider): State<Provider>,
    Path((_, reference)): Path<(usize, String)>,
) -> Result<Json<Option<Value>>, StatusCode> {
    let mut books = provider.books();
    books.lookups += 1;
    if books.fails_lookups {
        return Err(StatusCode::NOT_FOUND);
    }
    Ok(Json(books.charges.iter().find(|charge| charge["reference"] == reference).cloned()))
}

async fn renewals(
    State(provider): State<Provider>,
    Path((worker, day)): Path<(usize, u64)>,
) -> Result<Json<Vec<Value>>, StatusCode> {
    // A test that runs past midnight ignores the job of the next day.
    if day > provider.books().today {
        return Ok(Json(Vec::new()));
    }
    provider.books().job_runs.push((worker, day));
    if provider.books().failing_day == Some(day) {
        return Err(StatusCode::INTERNAL_SERVER_ERROR);
    }
    provider.pass(Step::Renewals, worker).await;
    Ok(Json(provider.books().renewals.clone()))
}
