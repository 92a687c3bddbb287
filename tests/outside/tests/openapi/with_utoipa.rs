//! A locked route in the OpenAPI document of utoipa 6. `app` returns the router and the document.
//!
//! ```sh
//! cargo add utoipa@6 --features axum_extras
//! cargo add serde --features derive
//! ```
//!
//! `Locked<…>` works as a handler's argument without a wrapper. `LockErrors` describes the 423 and
//! the 503 that the lock layer sends, and `params(Account)` documents the locked parameter.

use axum::{Router, extract::Path, routing::post};
use redlock_core::{Key, Redlock};
use serde::{Deserialize, Serialize};
use tower_redlock::{LockResource, Locked, RedlockLayer};
use utoipa::{IntoParams, IntoResponses, OpenApi, ToSchema};

/// The body of a rejected request (RFC 9457).
#[derive(Serialize, ToSchema)]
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

#[derive(IntoResponses)]
#[allow(dead_code, reason = "only describes the responses that the layer sends")]
enum LockErrors {
    /// Another request holds the lock.
    #[response(status = 423, content_type = "application/problem+json")]
    Locked(Problem),
    /// The lock servers are unavailable.
    #[response(status = 503, content_type = "application/problem+json")]
    Unavailable(Problem),
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct Account {
    id: u64,
}

impl LockResource for Account {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("account:{}", self.id))
    }
}

#[utoipa::path(
    post,
    path = "/accounts/{id}/withdrawals",
    params(Account),
    responses((status = 200, description = "Withdrawn", body = String), LockErrors)
)]
async fn withdraw(account: Locked<Path<Account>>) -> String {
    format!("withdrawn from {}", account.id)
}

#[derive(OpenApi)]
#[openapi(paths(withdraw), components(schemas(Problem)))]
struct Api;

pub fn app(redlock: Redlock) -> (Router, utoipa::openapi::OpenApi) {
    let router = Router::new()
        .route("/accounts/{id}/withdrawals", post(withdraw))
        .route_layer(RedlockLayer::scope_only(redlock));
    (router, Api::openapi())
}
