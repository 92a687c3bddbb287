//! The gRPC status, the default response to a rejected gRPC request.

use http::header::CONTENT_TYPE;
use http::{HeaderName, HeaderValue, Response, StatusCode};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use super::Rejection;
use crate::grpc::{MESSAGE, STATUS};

/// The header with the name of the problem type, such as `locked`. The gRPC status code alone is
/// ambiguous, because several problem types and the handler's own errors share one code. Clients
/// match on this header, so it must not change.
const PROBLEM: HeaderName = HeaderName::from_static("problem-type");

/// The time until a retry in milliseconds, as a signed 32-bit number (gRFC A6).
const PUSHBACK: HeaderName = HeaderName::from_static("grpc-retry-pushback-ms");

const NOT_IN_MESSAGE: &AsciiSet = &CONTROLS.add(b'%');

/// Builds a gRPC response that has only headers, with the content type of the request. Its HTTP
/// status is always 200, because gRPC reports errors in `grpc-status`.
pub(super) fn response(rejection: &Rejection, content_type: &HeaderValue) -> Response<String> {
    let mut response = Response::new(String::new());
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, content_type.clone());
    headers.insert(STATUS, (code(rejection) as u16).into());
    headers.insert(PROBLEM, HeaderValue::from_static(rejection.code()));
    let message = utf8_percent_encode(&rejection.detail, NOT_IN_MESSAGE).to_string();
    if let Ok(message) = message.try_into() {
        headers.insert(MESSAGE, message);
    }
    if let Some(millis) = pushback(rejection) {
        headers.insert(PUSHBACK, millis.into());
    }
    response
}

/// Returns the value of `grpc-retry-pushback-ms`. It is -1 if part of the work may be done, which
/// tells gRPC clients not to retry.
fn pushback(rejection: &Rejection) -> Option<i32> {
    if !rejection.nothing_done {
        return Some(-1);
    }
    let millis = rejection.retry_after_ms()?;
    Some(i32::try_from(millis).unwrap_or(i32::MAX))
}

/// The codes that this crate uses, with the numbers of the gRPC documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Code {
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    Aborted = 10,
    Internal = 13,
    Unavailable = 14,
    Unauthenticated = 16,
}

/// Returns the gRPC status code for a rejection, by the rules of the [gRPC documentation]. After
/// `UNAVAILABLE`, a client may simply retry the call, so a 503 gets that code only if no work was
/// done. Otherwise it gets `ABORTED`, which tells the client to restart the larger operation that
/// the call belongs to.
///
/// [gRPC documentation]: https://grpc.io/docs/guides/status-codes/
fn code(rejection: &Rejection) -> Code {
    match rejection.status {
        StatusCode::SERVICE_UNAVAILABLE if !rejection.nothing_done => Code::Aborted,
        StatusCode::SERVICE_UNAVAILABLE => Code::Unavailable,
        StatusCode::LOCKED | StatusCode::CONFLICT | StatusCode::PRECONDITION_FAILED => {
            Code::Aborted
        }
        StatusCode::BAD_REQUEST => Code::InvalidArgument,
        StatusCode::UNAUTHORIZED => Code::Unauthenticated,
        StatusCode::FORBIDDEN => Code::PermissionDenied,
        StatusCode::NOT_FOUND => Code::NotFound,
        StatusCode::REQUEST_TIMEOUT => Code::DeadlineExceeded,
        StatusCode::PAYLOAD_TOO_LARGE | StatusCode::TOO_MANY_REQUESTS => Code::ResourceExhausted,
        StatusCode::INTERNAL_SERVER_ERROR => Code::Internal,
        status if status.is_client_error() => Code::FailedPrecondition,
        _ => Code::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use redlock_core::locks::LostReason;

    use super::*;
    use crate::key::KeyRejection;

    #[test]
    fn the_code_tells_whether_the_call_itself_may_be_retried() {
        let lost = || Rejection::lost(LostReason::Expired);
        let bad_key = |status| Rejection::from(KeyRejection::new(status, "no key"));
        for (rejection, expected) in [
            (Rejection::closing(), Code::Unavailable),
            (lost().before_the_handler(), Code::Unavailable),
            (lost(), Code::Aborted),
            (Rejection::cancelled_by_shutdown(), Code::Aborted),
            (Rejection::stale_token(), Code::Aborted),
            (bad_key(StatusCode::BAD_REQUEST), Code::InvalidArgument),
            (bad_key(StatusCode::UNAUTHORIZED), Code::Unauthenticated),
            (Rejection::key_reused(None), Code::FailedPrecondition),
            (Rejection::locked_in_process(), Code::Aborted),
            (Rejection::locked_in_process().without_permit(), Code::ResourceExhausted),
        ] {
            assert_eq!(code(&rejection), expected, "{rejection}");
        }
    }

    #[test]
    fn clients_do_not_repeat_work_that_may_be_done() {
        assert_eq!(pushback(&Rejection::lost(LostReason::Expired)), Some(-1));
        assert_eq!(pushback(&Rejection::closing()), Some(1_000));
        assert_eq!(pushback(&Rejection::key_reused(None)), None);
    }

    #[test]
    fn the_message_is_percent_encoded() {
        let rejection = Rejection::from(KeyRejection::from("100 %\nof ä"));
        let response = response(&rejection, &HeaderValue::from_static("application/grpc"));
        assert_eq!(response.headers()[MESSAGE], "100 %25%0Aof %C3%A4");
        assert!(response.body().is_empty());
    }
}
