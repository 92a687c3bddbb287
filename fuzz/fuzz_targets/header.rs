//! Any bytes in the `Fencing-Token` header, and in a header that names a lock.
#![no_main]

use http::{HeaderName, HeaderValue, Request, StatusCode};
use libfuzzer_sys::fuzz_target;
use tower_redlock::fencing;
use tower_redlock::key::{self, IntoResourceKey};

const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

fuzz_target!(|values: Vec<&[u8]>| {
    let mut parts = Request::new(()).into_parts().0;
    let values: Vec<HeaderValue> =
        values.into_iter().filter_map(|value| HeaderValue::from_bytes(value).ok()).collect();
    for value in &values {
        parts.headers.append(fencing::HEADER, value.clone());
        parts.headers.append(IDEMPOTENCY_KEY, value.clone());
    }
    match fencing::token(&parts.headers) {
        Ok(token) => {
            assert!(token.get() < 1 << 53 && values.len() == 1);
            let digits = values[0].to_str().unwrap();
            assert!(digits.bytes().all(|byte| byte.is_ascii_digit()));
            assert_eq!(token.to_string().parse::<u64>(), digits.parse());
        }
        Err(rejection) => {
            let missing = values.is_empty();
            let status =
                if missing { StatusCode::PRECONDITION_REQUIRED } else { StatusCode::BAD_REQUEST };
            assert_eq!(rejection.status(), status);
        }
    }
    match key::prefixed("pay", key::header(IDEMPOTENCY_KEY))(&parts) {
        Ok(_) => assert!(values.len() == 1 && !values[0].is_empty()),
        Err(rejection) => assert_eq!(rejection.status(), StatusCode::BAD_REQUEST),
    }
    assert!(String::new().into_resource_key().is_err());
});
