//! Separation of callers, and credentials in stored responses.

use axum::routing::any;
use axum::{Extension, Router};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, header};
use tower_redlock::idempotency::PendingRecord;
use tower_redlock::key::KeyRejection;
use tower_redlock::records::{Attempt, Existing, Fingerprint, Record, RecordId, RecordStore};

use crate::callers::stored::hash;
use crate::support::text;
use crate::{Store, Work, is_replayed, keyed, once, send, upgraded};

#[tokio::test]
async fn a_named_caller_replaces_the_credentials() {
    let work = Work::ungated();
    let tenant = |parts: &Parts| parts.headers.get("tenant").map(|name| name.as_bytes().to_vec());
    let tenant =
        move |parts: &Parts| tenant(parts).map(redlock_core::Key::hashed).ok_or("no tenant");
    let app = work.app(once(&Store::default()).caller(tenant));
    let of = |tenant: &str, credentials: &str| {
        keyed("k").header("tenant", tenant).header(header::AUTHORIZATION, credentials)
    };

    send(&app, of("acme", "alice"), "").await;
    assert!(is_replayed(&send(&app, of("acme", "alice with a new token"), "").await));
    assert!(!is_replayed(&send(&app, of("other", "alice"), "").await));
}

#[tokio::test]
async fn responses_are_replayed_to_all_callers_if_shared_between_callers_is_set() {
    let work = Work::ungated();
    let app = work.app(once(&Store::default()).shared_between_callers());
    let of = |credentials: &str| keyed("k").header(header::AUTHORIZATION, credentials);
    send(&app, of("alice"), "").await;
    assert!(is_replayed(&send(&app, of("bob"), "").await));
    assert!(is_replayed(&send(&app, keyed("k"), "").await));
}

const CREDENTIALS: [&str; 12] = [
    "set-cookie",
    "authorization",
    "proxy-authorization",
    "authentication-info",
    "proxy-authentication-info",
    "cookie",
    "x-csrf-token",
    "csrf-token",
    "x-xsrf-token",
    "x-auth-token",
    "x-access-token",
    "x-api-key",
];

#[tokio::test]
async fn credentials_of_a_response_are_sent_once_and_not_replayed() {
    let handler = || async {
        let mut headers = HeaderMap::new();
        for name in CREDENTIALS {
            headers.append(name, "secret".parse().unwrap());
            headers.append(name, "secret again".parse().unwrap());
        }
        headers.insert("location", "/payments/7".parse().unwrap());
        (StatusCode::CREATED, headers)
    };
    let app = Router::new().route("/", any(handler)).layer(once(&Store::default()));

    let first = send(&app, keyed("k"), "").await;
    let again = send(&app, keyed("k"), "").await;

    assert!(is_replayed(&again));
    assert_eq!(again.headers()["location"], "/payments/7");
    for name in CREDENTIALS {
        assert_eq!(first.headers().get_all(name).iter().count(), 2, "{name}");
        assert!(!again.headers().contains_key(name), "{name}");
    }
}

#[tokio::test]
async fn credentials_are_removed_when_a_record_is_stored_and_when_it_is_replayed() {
    let handler = || async { [("x-upload-token", "secret"), ("location", "/7")] };
    let store = Store::default();
    let app = |layer| Router::new().route("/", any(handler)).layer(layer);
    let careless = app(once(&store));
    let careful = app(once(&store).unrecorded_headers([HeaderName::from_static("x-upload-token")]));

    // A record of an earlier version of the service, which stored credentials.
    send(&careless, keyed("k"), "").await;
    assert!(send(&careless, keyed("k"), "").await.headers().contains_key("x-upload-token"));
    assert!(!send(&careful, keyed("k"), "").await.headers().contains_key("x-upload-token"));

    send(&careful, keyed("other"), "").await;
    let recorded = send(&careless, keyed("other"), "").await;
    assert!(is_replayed(&recorded));
    assert!(recorded.headers().contains_key("location"));
    assert!(!recorded.headers().contains_key("x-upload-token"));
}

#[tokio::test]
async fn a_fingerprinted_header_is_the_same_in_latin_1_and_utf_8() {
    let work = Work::ungated();
    let order = HeaderName::from_static("x-order");
    let app = work.app(once(&Store::default()).fingerprint_headers([order.clone()]));
    for (value, replayed) in [(&b"gr\xfcn"[..], false), ("grün".as_bytes(), true)] {
        let request = keyed("k").header(&order, HeaderValue::from_bytes(value).unwrap());
        assert_eq!(is_replayed(&send(&app, request, "").await), replayed);
    }
}

#[tokio::test]
async fn a_stored_fingerprint_of_a_header_as_sent_still_matches() {
    let store = Store::default();
    let layer = once(&store).fingerprint_headers([HeaderName::from_static("x-order")]);
    let id = hash([&b"record"[..], b"", &hash([&b"shared"[..], b""]), b"POST", b"/", b"k"]);
    let id = base16ct::lower::encode_str(&id, &mut [0; 64]).unwrap().parse().unwrap();
    let as_sent = hash([&b"request"[..], b"POST", b"/", b"", b"", b"x-order", b"gr\xfcn"]);
    let as_sent = Fingerprint::from_bytes(as_sent);
    let body = Some("paid".into());
    let record = Record::new(as_sent, StatusCode::OK, HeaderMap::new(), body, u64::MAX);
    store.save(&id, record, None).await.unwrap();
    let app = Work::ungated().app(layer);

    let retry = send(&app, keyed("k").header("x-order", &b"gr\xfcn"[..]), "").await;

    assert_eq!(text(retry).await, "paid");
}

/// The id and the fingerprint that version 0.2.0 gives to `POST /` with the key `k` and
/// `Authorization: bearer t`.
fn released() -> (RecordId, Fingerprint) {
    let id = "df139302d0d2d814674f54e6fa7ae860752ac5b3faa9523444930fecd419d9a3";
    let halves = [0xe677f5380f04c4f29784a8bd6e672b16_u128, 0x805221a2fceaf230405cc2ff6de3abb0];
    let fingerprint = halves.map(u128::to_be_bytes).concat().try_into().unwrap();
    (id.parse().unwrap(), Fingerprint::from_bytes(fingerprint))
}

fn lower_case() -> http::request::Builder {
    keyed("k").header(header::AUTHORIZATION, "bearer t")
}

#[tokio::test]
async fn a_record_of_release_0_2_is_found_by_a_client_with_an_unusual_spelling() {
    let (id, fingerprint) = released();
    let work = Work::ungated();
    let store = Store::default();
    let body = Some("paid".into());
    let record = Record::new(fingerprint, StatusCode::OK, HeaderMap::new(), body, u64::MAX);

    store.save(&id, record, None).await.unwrap();
    let again = send(&work.app(upgraded(&store)), lower_case(), "").await;

    assert!(is_replayed(&again));
    assert_eq!(text(again).await, "paid");
    assert_eq!(work.times(), 0);
}

#[tokio::test]
async fn an_interrupted_request_of_release_0_2_is_not_handled_again_and_keeps_its_id() {
    let (id, fingerprint) = released();
    let work = Work::ungated();
    let store = Store::default();
    let attempt = Attempt::new(fingerprint, 1, u64::MAX);
    store.begin(&id, attempt, Existing::Keep, None).await.unwrap();
    let refused = send(&work.app(upgraded(&store)), lower_case(), "").await;
    assert_eq!(refused.status(), StatusCode::CONFLICT);
    assert_eq!(work.times(), 0);

    let handler = |record: PendingRecord, Extension(id): Extension<RecordId>| async move {
        assert_eq!(record.id(), id);
        id.to_string()
    };
    let layer = upgraded(&store).rerun_after(std::time::Duration::ZERO);
    let app = Router::new().route("/", any(handler)).layer(layer);
    assert_eq!(text(send(&app, lower_case(), "").await).await, id.to_string());
    assert!(is_replayed(&send(&app, lower_case(), "").await));
}

#[tokio::test]
async fn the_functions_of_an_application_get_the_credentials_as_they_were_sent() {
    fn user(parts: &Parts) -> Result<String, StatusCode> {
        let credentials = parts.headers[header::AUTHORIZATION].to_str().unwrap();
        let user = credentials.strip_prefix("bearer ").ok_or(StatusCode::UNAUTHORIZED)?;
        Ok(user.to_owned())
    }

    let layer = once(&Store::default()).caller(user);
    let layer = layer.fingerprint(|parts, _| user(parts).unwrap().into_bytes());
    let app = Work::ungated().app(layer);

    for replayed in [false, true] {
        let answer = send(&app, lower_case(), "").await;
        assert_eq!(answer.status(), StatusCode::CREATED);
        assert_eq!(is_replayed(&answer), replayed);
    }
}

#[tokio::test]
async fn keys_are_separate_for_each_tenant_method_and_path() {
    let work = Work::ungated();
    let tenant = |parts: &Parts| {
        let tenant = parts.headers.get("tenant").and_then(|tenant| tenant.to_str().ok());
        tenant
            .map(str::to_owned)
            .ok_or_else(|| KeyRejection::new(StatusCode::UNAUTHORIZED, "sign in first"))
    };
    let app = work.app(once(&Store::default()).caller(tenant));
    let of = |method: Method, path: &str, tenant: &str| {
        Request::builder()
            .method(method)
            .uri(path)
            .header("idempotency-key", "k")
            .header("tenant", tenant)
    };

    for request in [
        of(Method::POST, "/", "a"),
        of(Method::POST, "/", "b"),
        of(Method::PATCH, "/", "a"),
        of(Method::POST, "/other", "a"),
    ] {
        assert!(!is_replayed(&send(&app, request, "").await));
    }
    assert!(is_replayed(&send(&app, of(Method::POST, "/", "b"), "").await));
    assert_eq!(work.times(), 4);
    assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::UNAUTHORIZED);
}
