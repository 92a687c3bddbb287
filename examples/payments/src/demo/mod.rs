//! The routes under `/demo`, which exist for the page. A real service needs none of them.

mod account_lock;
mod bursts;
mod code;
mod data_loss;
pub(crate) mod redis_servers;
mod refill;
mod servers;
mod without_lock;

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use redlock_core::LockError;
use serde::Serialize;
use serde_json::{Value, json};

use self::redis_servers::RedisServer;
use crate::app::App;
use crate::problem::{Problem, Result};
use crate::store::in_time;

#[derive(Clone, Debug)]
pub(crate) struct Demo {
    /// The URL of this service.
    pub(crate) url: String,
    pub(crate) http: reqwest::Client,
    pub(crate) locks: Locks,
    /// Whether this is a local demo. Only such a demo has the routes that book a repeated request
    /// again, refill an account or lose data. See `Settings::is_local_demo`.
    pub(crate) is_local: bool,
}

/// The place where locks are kept.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Locks {
    Memory,
    /// On the servers of `REDLOCK_SERVERS`.
    Servers,
    /// On servers that this process started, and may stop.
    Own(#[serde(skip)] Arc<Vec<RedisServer>>),
}

pub(crate) fn routes(app: &App) -> Result<Router<App>, LockError> {
    let routes = Router::new()
        .route("/demo", get(about))
        .route("/demo/code", get(code::show))
        .route("/demo/bursts", post(bursts::send))
        .route("/demo/charges/{label}", get(charges))
        .route("/demo/servers", get(servers::show))
        .route("/demo/servers/{index}/stop", post(servers::stop))
        .route("/demo/servers/{index}/start", post(servers::start));
    if !app.demo.is_local {
        return Ok(routes);
    }
    let routes = routes.route("/demo/data-loss", post(data_loss::run));
    let routes = routes.route("/demo/accounts/{id}/refill", post(refill::run));
    Ok(routes.merge(account_lock::routes(&app.redlock)?).merge(without_lock::routes(app)))
}

/// Returns what the page needs first: the accounts, where payments and locks are kept, and whether
/// this is a local demo.
async fn about(State(App { store, demo, .. }): State<App>) -> Result<Json<Value>> {
    Ok(Json(json!({
        "accounts": in_time(store.accounts()).await?,
        "database": if store.is_postgres { "PostgreSQL" } else { "SQLite" },
        "locks": demo.locks,
        "local_demo": demo.is_local,
    })))
}

/// Returns the amounts in cents that the provider has charged under a label. The page judges each
/// payment by them, because the responses and the ledger omit a charge that was not booked.
async fn charges(app: State<App>, Path(label): Path<u64>) -> Result<Json<Vec<i64>>> {
    let amounts = app.provider.labeled_charges(label).await;
    amounts.map(Json).map_err(|error| {
        let detail = format!("the provider did not list its charges: {}", error.without_url());
        Problem::new(StatusCode::BAD_GATEWAY, detail)
    })
}
