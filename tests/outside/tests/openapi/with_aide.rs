//! A locked route in the OpenAPI document of aide 0.15. `app` returns the router and the document.
//!
//! ```sh
//! cargo add aide@0.15 --features axum,axum-json
//! cargo add schemars@0.9
//! cargo add serde --features derive
//! ```
//!
//! `lock_errors` adds the 423 and the 503 that the lock layer sends to a route.
//!
//! aide also requires each argument of a handler to describe itself, and `Locked<R>` does not
//! implement aide's trait for that. aide's `UseApi` closes the gap: the alias `ApiLocked<R>` locks
//! like `Locked<R>`, and appears in the document as `R`. A route that is locked only by the layer's
//! key function needs no alias.
//!
//! Give the path's struct named fields, as `Account` has. aide takes the names of the parameters
//! from these fields.

use std::time::Duration;

use aide::axum::{ApiRouter, routing::post_with};
use aide::transform::{TransformOperation, TransformResponse};
use aide::{UseApi, openapi::OpenApi};
use axum::{Json, Router, extract::Path};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tower_redlock::redlock_core::LockError;
use tower_redlock::{Key, LockResource, Locked, Redlock, RedlockLayer};

/// Runs as `Locked<R>`, and is documented as `R`.
type ApiLocked<R> = UseApi<Locked<R>, R>;

/// The body of a rejected request (RFC 9457).
#[derive(Serialize, JsonSchema)]
struct Problem {
    r#type: String,
    title: String,
    status: u16,
    detail: String,
    /// The time until a retry may succeed. The header `Retry-After` has it in seconds.
    retry_after_ms: Option<u64>,
    /// The time until the lock expires, unless its holder renews it.
    lease_remaining_ms: Option<u64>,
}

fn lock_errors(operation: TransformOperation<'_>) -> TransformOperation<'_> {
    operation
        .response_with::<423, Json<Problem>, _>(|response| {
            as_problem(response).description("Another request holds the lock.")
        })
        .response_with::<503, Json<Problem>, _>(|response| {
            as_problem(response).description("The lock servers are unavailable.")
        })
}

/// Replaces the content type `application/json`.
fn as_problem(mut response: TransformResponse<'_, Problem>) -> TransformResponse<'_, Problem> {
    let content = &mut response.inner().content;
    if let Some((_, schema)) = content.pop() {
        content.insert("application/problem+json".into(), schema);
    }
    response
}

#[derive(Deserialize, JsonSchema)]
struct Account {
    id: u64,
}

impl LockResource for Account {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("account:{}", self.id))
    }
}

async fn withdraw(account: ApiLocked<Path<Account>>) -> String {
    format!("withdrawn from {}", account.id)
}

pub fn app(redlock: Redlock) -> Result<(Router, OpenApi), LockError> {
    let mut api = OpenApi::default();
    let router = ApiRouter::new()
        .api_route("/accounts/{id}/withdrawals", post_with(withdraw, lock_errors))
        .route_layer(RedlockLayer::scope_only(redlock).finish_within(Duration::from_secs(60))?)
        .finish_api(&mut api);
    Ok((router, api))
}
