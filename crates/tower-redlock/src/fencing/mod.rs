//! Fencing tokens over HTTP: one service sends them, and another one checks them.
//!
//! A request that was sent under a lock can be delayed until the lock has passed to another holder.
//! It would then overwrite the new holder's work. A [`FencingToken`] lets the called service detect
//! this. Each holder of a key gets a larger token than the previous holder, so a request with a
//! smaller token than an earlier request is late.
//!
//! The calling service sends its token in the [`HEADER`] of the request:
//!
//! ```
//! use axum::{Router, extract::Path, routing::post};
//! use axum::http::{Request, StatusCode};
//! use tower_redlock::{LockResource, Locked, fencing};
//! # use axum::body::Body;
//! # use serde::Deserialize;
//! # use tower::ServiceExt;
//! # use tower_redlock::{Key, Redlock, RedlockLayer};
//! # #[derive(Deserialize)] struct AccountId(String);
//! # impl LockResource for AccountId {
//! #     fn lock_key(&self) -> Key { Key::hashed(format!("account:{}", self.0)) }
//! # }
//!
//! async fn withdraw(account: Locked<Path<AccountId>>) -> Result<(), StatusCode> {
//!     let token = account.fencing_token().ok_or(StatusCode::INTERNAL_SERVER_ERROR)?;
//!     let request = Request::post("http://bank/accounts/7/withdrawals")
//!         .header(fencing::HEADER, token.to_string());
//!     // send it
//! #   assert!(request.body(()).is_ok());
//!     Ok(())
//! }
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let app: Router = Router::new()
//! #     .route("/accounts/{id}/withdrawals", post(withdraw))
//! #     .layer(RedlockLayer::scope_only(Redlock::in_memory()));
//! # let request = Request::post("/accounts/7/withdrawals").body(Body::empty())?;
//! # assert_eq!(app.oneshot(request).await?.status(), StatusCode::OK);
//! # Ok(()) }
//! ```
//!
//! The called service adds a [`FenceLayer`] to the handlers that must not accept late requests:
//!
//! ```
//! use axum::{Extension, Router, body::Body, routing::post};
//! use http::{Request, StatusCode};
//! use tower::ServiceExt;
//! use tower_redlock::redlock_core::FencingToken;
//! use tower_redlock::fencing::{FenceLayer, MemoryFences};
//! use tower_redlock::{fencing, key};
//!
//! async fn withdraw(Extension(token): Extension<FencingToken>) {
//!     // UPDATE accounts SET fence = $token WHERE id = $id AND fence <= $token RETURNING …
//!     // UPDATE accounts SET … WHERE id = $id AND fence = $token
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let account = key::path_params(|id: u64| format!("account:{id}"));
//! let app: Router = Router::new()
//!     .route("/accounts/{id}/withdrawals", post(withdraw))
//!     .route_layer(FenceLayer::new(MemoryFences::new(), account));
//! let request = |token: u64| {
//!     let request = Request::post("/accounts/7/withdrawals").header(fencing::HEADER, token);
//!     request.body(Body::empty())
//! };
//! assert_eq!(app.clone().oneshot(request(43)?).await?.status(), StatusCode::OK);
//! let late = app.oneshot(request(42)?).await?;
//! assert_eq!(late.status(), StatusCode::PRECONDITION_FAILED);
//! # Ok(()) }
//! ```
//!
//! The layer checks a request when it arrives, and again when its body ends. That leaves two gaps:
//! a handler may store parts of the body before the second check, and a handler may be paused after
//! it has passed both checks. In both cases, it can overwrite the work of a newer holder. To close
//! these gaps, let the database check the token in the transaction that writes; see
//! [`redlock_core::fencing`]. Such a handler needs no layer. It reads the [`token`] from the
//! headers, and responds with [`Rejection::stale_token`] if the database rejects the write.
//!
//! Authenticate the calling services. Otherwise anyone can send a very large token, which makes the
//! tokens of all real holders look stale.

mod body;
mod check;
mod layer;
mod store;

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use redlock_core::FencingToken;

pub use self::layer::{FenceLayer, FenceService};
pub use self::store::{FenceStore, MemoryFences};
use crate::rejection::Rejection;

/// The request header with the fencing token in decimal digits, such as
/// `Fencing-Token: 1764000000000000`.
pub const HEADER: HeaderName = HeaderName::from_static("fencing-token");

/// Tokens must be below this limit. All real tokens are below 2^53, so that a JSON number can hold
/// them exactly. A larger token is rejected, because once stored it would make all real tokens
/// stale.
const LIMIT: u64 = 1 << 53;

/// Reads the fencing token of a request.
///
/// ```
/// use http::{HeaderMap, StatusCode};
/// use tower_redlock::fencing;
///
/// let mut headers = HeaderMap::new();
/// let missing = fencing::token(&headers).unwrap_err();
/// assert_eq!(missing.status(), StatusCode::PRECONDITION_REQUIRED);
///
/// headers.insert(fencing::HEADER, "42".parse().unwrap());
/// assert_eq!(fencing::token(&headers).unwrap().get(), 42);
/// ```
///
/// # Errors
///
/// A [`Rejection`] with status 428 (RFC 6585, section 3) if there is no token, and with status 400
/// if there are several or if the value is not a number below 2^53.
pub fn token(headers: &HeaderMap) -> Result<FencingToken, Rejection> {
    let mut values = headers.get_all(HEADER).iter();
    let token = match (values.next(), values.next()) {
        (None, _) => {
            let detail = "send the fencing token of your lock in `Fencing-Token`";
            return Err(Rejection::bad_token(StatusCode::PRECONDITION_REQUIRED, detail));
        }
        (Some(value), None) => number(value),
        (Some(_), Some(_)) => None,
    };
    token.map(FencingToken::new).ok_or_else(|| {
        let detail = "`Fencing-Token` must be sent once, and be a number below 2^53";
        Rejection::bad_token(StatusCode::BAD_REQUEST, detail)
    })
}

fn number(value: &HeaderValue) -> Option<u64> {
    let digits = value.to_str().ok()?;
    // Check the digits first, because `parse` would also accept a leading `+`.
    if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    digits.parse().ok().filter(|number| *number < LIMIT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_a_single_header_of_digits() {
        let parse = |values: &[&str]| {
            let mut headers = HeaderMap::new();
            for value in values {
                headers.append(HEADER, HeaderValue::from_bytes(value.as_bytes()).unwrap());
            }
            token(&headers).map(FencingToken::get).map_err(|rejection| rejection.status().as_u16())
        };

        assert_eq!(parse(&["0"]), Ok(0));
        assert_eq!(parse(&["1764000000000000"]), Ok(1_764_000_000_000_000));
        assert_eq!(parse(&["9007199254740991"]), Ok(LIMIT - 1));
        assert_eq!(parse(&[]), Err(428));

        let too_large = ["9007199254740992", "18446744073709551615", "99999999999999999999"];
        for value in too_large.into_iter().chain(["", "+1", "-1", "1.0", "1e3", "0x1", "1, 2", "ä"])
        {
            assert_eq!(parse(&[value]), Err(400), "{value}");
        }
        assert_eq!(parse(&["1", "1"]), Err(400));
    }
}
