//! `POST /demo/bursts` sends one payment to this service many times at once. The page can't do that
//! itself, because a browser sends at most six requests at a time.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use futures_util::future::join_all;
use serde::Deserialize;
use serde_json::{Value, json};
use tower_redlock::idempotency::{HEADER, REPLAYED};

use super::without_lock;
use crate::app::App;
use crate::extract::{IdempotencyKey, JsonObject, TENANT};
use crate::problem::{Problem, Result};
use crate::provider::{DemoHeaders, LABEL};

const MAX_BURST: usize = 50;

/// One payment, and how to send it.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Burst {
    times: usize,
    payment: Value,
    /// Sends the payment to the route without a lock, which only a local demo has.
    #[serde(default)]
    without_lock: bool,
    /// Returns `status`, `replayed` and `body` of each response, instead of only its status.
    #[serde(default)]
    with_bodies: bool,
}

/// Sends the payment with the key, the tenant and the label of this request. Returns one element
/// for each request, which is `null` if there was no response.
pub(super) async fn send(
    State(App { demo, .. }): State<App>,
    IdempotencyKey { tenant, key }: IdempotencyKey,
    DemoHeaders { label, .. }: DemoHeaders,
    JsonObject(Burst { times, payment, without_lock, with_bodies }): JsonObject<Burst>,
) -> Result<Json<Vec<Option<Value>>>> {
    if !(1..=MAX_BURST).contains(&times) {
        let detail = format!("`times` is {times}; it must be from 1 to {MAX_BURST}");
        return Err(Problem::new(StatusCode::UNPROCESSABLE_ENTITY, detail));
    }
    if without_lock && !demo.is_local {
        let detail = "only a local demo can pay without the lock; remove `without_lock`";
        return Err(Problem::new(StatusCode::UNPROCESSABLE_ENTITY, detail));
    }
    let path = if without_lock { without_lock::PATH } else { "/payments" };
    let send = async |_| {
        let request = demo.http.post(format!("{}{path}", demo.url)).json(&payment);
        // The key is sent in quotes, so that it may contain spaces.
        let mut request = request.header(HEADER, format!("{key:?}")).header(TENANT, &*tenant);
        if let Some(label) = label {
            request = request.header(LABEL, label);
        }
        let response = request.send().await.ok()?;
        let status = response.status().as_u16();
        if !with_bodies {
            return Some(json!(status));
        }
        let replayed = response.headers().contains_key(&REPLAYED);
        let body: Value = response.json().await.ok()?;
        Some(json!({ "status": status, "replayed": replayed, "body": body }))
    };
    Ok(Json(join_all((0..times).map(send)).await))
}
