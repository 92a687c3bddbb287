//! A locked route in the OpenAPI document of utoipa 6. `app` returns the router and the document.
//!
//! ```sh
//! cargo add utoipa@6 --features axum_extras
//! cargo add serde --features derive
//! ```
//!
//! `LockErrors` describes the 423 and the 503 that the lock layer sends.
//!
//! Name each locked parameter in `params(…)`, and give its struct a `parameter_in`, as `Account`
//! and `Voucher` do. utoipa infers parameters from the type of an argument as it is written, and
//! does not look inside `Locked<…>`. It would document a query parameter as a part of the path, and
//! a path parameter without its type or not at all. A route that is locked only by the layer's key
//! function has plain arguments, which utoipa understands.

use std::time::Duration;

use axum::extract::{Path, Query};
use axum::{Router, routing::post};
use serde::{Deserialize, Serialize};
use tower_redlock::redlock_core::LockError;
use tower_redlock::{Key, LockResource, Locked, Redlock, RedlockLayer};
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

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Voucher {
    code: String,
}

impl LockResource for Voucher {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("voucher:{}", self.code))
    }
}

#[utoipa::path(
    post,
    path = "/redemptions",
    params(Voucher),
    responses((status = 200, description = "Redeemed", body = String), LockErrors)
)]
async fn redeem(voucher: Locked<Query<Voucher>>) -> String {
    format!("redeemed {}", voucher.code)
}

#[derive(OpenApi)]
#[openapi(paths(withdraw, redeem), components(schemas(Problem)))]
struct Api;

pub fn app(redlock: Redlock) -> Result<(Router, utoipa::openapi::OpenApi), LockError> {
    let router = Router::new()
        .route("/accounts/{id}/withdrawals", post(withdraw))
        .route("/redemptions", post(redeem))
        .route_layer(RedlockLayer::scope_only(redlock).finish_within(Duration::from_secs(60))?);
    Ok((router, Api::openapi()))
}
