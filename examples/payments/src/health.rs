//! `GET /healthz` and `GET /ready`, for operators.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use redlock_core::status::{GroupHealth, ServerAnswer};
use serde_json::{Value, json};

use crate::app::App;
use crate::store::in_time;

/// Returns 200 while the process answers requests. A restart would not repair the database or the
/// lock servers, so only [`ready`] reports them.
pub(crate) async fn alive() -> Json<Value> {
    Json(json!({ "alive": true }))
}

/// Returns 200 if the database answers and a majority of every group of lock servers votes. The
/// body has the state of each server, without its address.
pub(crate) async fn ready(State(app): State<App>) -> (StatusCode, Json<Value>) {
    let database = in_time(app.store.ready()).await;
    if let Err(error) = &database {
        tracing::warn!(error = error.to_string(), "the database is not ready");
    }
    let database = database.is_ok();
    let groups = app.redlock.health().await.unwrap_or_else(|error| {
        tracing::warn!(error = error.to_string(), "can't read the state of the lock servers");
        Vec::new()
    });
    let ready = database && has_majority(&groups);
    let groups = groups.iter().map(|group| {
        let servers = group.servers.iter().map(|server| server_state(&server.answer));
        json!({ "majority": group.has_majority(), "servers": servers.collect::<Vec<_>>() })
    });
    let groups: Vec<Value> = groups.collect();
    let status = if ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, Json(json!({ "ready": ready, "database": database, "groups": groups })))
}

pub(crate) fn has_majority(groups: &[GroupHealth]) -> bool {
    !groups.is_empty() && groups.iter().all(GroupHealth::has_majority)
}

pub(crate) fn server_state(answer: &ServerAnswer) -> &'static str {
    match answer {
        ServerAnswer::Granted | ServerAnswer::Held { .. } | ServerAnswer::NotHeld => "votes",
        ServerAnswer::Quarantined { .. } => "quarantined",
        ServerAnswer::TimedOut => "silent",
        _ => "unreachable",
    }
}
