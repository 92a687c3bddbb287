//! Error responses in the format of RFC 9457.

use axum::body::to_bytes;
use axum::http::StatusCode;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue, RETRY_AFTER};
use axum::response::{IntoResponse, Response};
use serde_json::json;
use tower_redlock::idempotency::SaveError;

/// The longest `detail`, in characters. An error may quote a rejected value, which can be as long
/// as the body.
const MAX_DETAIL: usize = 600;

pub(crate) type Result<T, E = Problem> = std::result::Result<T, E>;

/// The reason why a request failed. Like the errors of axum, it becomes a plain-text response
/// first, which [`from_text`] converts to JSON.
#[derive(Debug)]
pub(crate) struct Problem {
    pub(crate) status: StatusCode,
    pub(crate) detail: String,
}

impl Problem {
    pub(crate) fn new(status: StatusCode, detail: impl Into<String>) -> Self {
        Self { status, detail: detail.into() }
    }

    /// A failure of the service itself. The failure is logged, because an operator does not see the
    /// response.
    pub(crate) fn internal(detail: impl Into<String>) -> Self {
        let detail = detail.into();
        tracing::error!(error = detail.to_string(), "a request failed");
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, detail)
    }

    pub(crate) fn declined(account: &str) -> Self {
        let detail = format!("the payment provider declined to charge `{account}`");
        Self::new(StatusCode::PAYMENT_REQUIRED, detail)
    }

    pub(crate) fn not_found(kind: &str, id: &str) -> Self {
        Self::new(StatusCode::NOT_FOUND, format!("there is no {kind} `{id}`"))
    }
}

impl From<sqlx::Error> for Problem {
    fn from(error: sqlx::Error) -> Self {
        tracing::error!(error = error.to_string(), "the database failed");
        let detail = "the payment database failed; send the same request again";
        Self::new(StatusCode::SERVICE_UNAVAILABLE, detail)
    }
}

impl From<SaveError> for Problem {
    fn from(error: SaveError) -> Self {
        match error {
            SaveError::Superseded => {
                // The status is 409 and not 412 (Precondition Failed), because the client sent no
                // precondition.
                let detail =
                    "this request lost its lock to a later request; send the same request again";
                Self::new(StatusCode::CONFLICT, detail)
            }
            SaveError::Database(error) => error.into(),
            error => sqlx::Error::Encode(error.into()).into(),
        }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let mut response = (self.status, self.detail).into_response();
        if matches!(self.status, StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE) {
            response.headers_mut().insert(RETRY_AFTER, 1.into());
        }
        response
    }
}

/// Converts plain-text error responses to RFC 9457 problems. They come from [`Problem`], or from
/// axum for an unknown route, a wrong method, an invalid body or a panic.
pub(crate) async fn from_text(response: Response) -> Response {
    let status = response.status();
    let is_text = |kind: &HeaderValue| kind.as_bytes().starts_with(b"text/");
    let failed = status.is_client_error() || status.is_server_error();
    if !failed || !response.headers().get(CONTENT_TYPE).is_none_or(is_text) {
        return response;
    }
    let (mut parts, body) = response.into_parts();
    let text = to_bytes(body, usize::MAX).await.unwrap_or_default();
    let detail: String = String::from_utf8_lossy(&text).chars().take(MAX_DETAIL).collect();
    let title = status.canonical_reason().unwrap_or("Error");
    let detail = if detail.is_empty() { title } else { &detail };
    let problem = json!({
        "type": "about:blank", "title": title, "status": status.as_u16(), "detail": detail
    });
    parts.headers.remove(CONTENT_LENGTH);
    parts.headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
    Response::from_parts(parts, problem.to_string().into())
}
