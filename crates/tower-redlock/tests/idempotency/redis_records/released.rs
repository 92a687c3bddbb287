//! Records that version 0.2.2 stored in Redis and in SQLite.

use axum::Router;
use axum::body::to_bytes;
use axum::routing::post;
use http::request::Parts;
use http::{HeaderName, Request, StatusCode};
use redlock_core::{Config, Redlock};
use redlock_tests::{Optional, RedisServer, needs, plain_config};
use tower_redlock::idempotency::{EventId, IdempotencyLayer};
use tower_redlock::records::{Persistence, RecordStore, RedisRecords};

use super::records;
use crate::{is_replayed, send};

const DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data/released-0.2.2");

/// Two JWTs of the same user.
const JWTS: [&str; 2] = [
    "Bearer eyJhbGciOiJIUzI1NiJ9.eyJpc3MiOiJzaG9wIiwic3ViIjoiYW5uIiwianRpIjoiMSJ9.c2ln",
    "Bearer eyJhbGciOiJIUzI1NiJ9.eyJpc3MiOiJzaG9wIiwic3ViIjoiYW5uIiwianRpIjoiMiJ9.c2ln",
];

/// Shows that a request was handled again.
async fn handle() -> StatusCode {
    StatusCode::IM_A_TEAPOT
}

#[tokio::test]
async fn each_constructor_replays_the_records_that_the_released_version_stored() {
    needs(Optional::Redis7); // Redis 6.2 can't load the snapshot
    for (file, prefix) in [("records.rdb", ""), ("records-shop.rdb", "shop:")] {
        for constructor in ["from_redlock", "connect", "new"] {
            let server = RedisServer::options().data(format!("{DATA}/{file}")).start().await;
            let locks = plain_config([server.url()]).key_prefix(prefix).build().unwrap();
            let records = match constructor {
                "from_redlock" => {
                    RedisRecords::from_redlock(&Redlock::new(locks), Persistence::NotRequired)
                        .await
                        .unwrap()
                }
                "connect" => {
                    RedisRecords::connect(&server.url(), Persistence::NotRequired).await.unwrap()
                }
                _ => records(&server).await,
            };
            check(&records, prefix, constructor).await;
        }
    }
}

#[cfg(feature = "sqlite")]
#[tokio::test]
async fn sqlite_replays_the_same_records() {
    let (_folder, records) = crate::released_formats::in_sqlite("0.2.2").await;
    check(&records, "", "sqlite").await;
}

async fn check(records: &(impl RecordStore + Clone), prefix: &str, constructor: &str) {
    // The locks on the server are in quarantine after its start.
    let redlock = Redlock::new(Config::memory().key_prefix(prefix).build().unwrap());
    let once = || IdempotencyLayer::new(redlock.clone(), records.clone());
    let user = |parts: &Parts| parts.headers["x-user"].to_str().unwrap().to_owned();
    let upgraded = once().caller(|_: &Parts| "ann").previously_without_caller();
    let delivery = EventId::header(HeaderName::from_static("x-github-delivery"));
    let app = Router::new()
        .route("/caller", post(handle).layer(once().caller(user)))
        .route("/forever", post(handle).layer(once().caller(user).service("billing")))
        .route("/expired", post(handle).layer(once().caller(user)))
        .route("/default", post(handle).layer(upgraded))
        .route("/stripe", post(handle).layer(once().webhooks(EventId::field("id"))))
        .route("/github", post(handle).layer(once().webhooks(delivery)));
    assert_eq!(once().recovery().unfinished(100).await.unwrap().len(), 3);

    let nobody = ("accept", "*/*");
    let ann = ("x-user", "ann");
    let amount = "amount=5";
    let text = Some("grüße".as_bytes());
    let bytes = Vec::from_iter(0..=255);
    let [jwt, refreshed] = JWTS.map(|jwt| ("authorization", jwt));
    for (route, key, caller, request, status, body) in [
        ("caller", "order-1", ann, amount, 201, text),
        ("caller", "binary-1", ann, "binary", 202, Some(&*bytes)),
        ("caller", "failed-1", ann, "fail", 500, Some(b"failed")),
        ("caller", "large-1", ann, "large", 410, None),
        ("caller", "unfinished-1", ann, "interrupt", 409, None),
        ("caller", "order-1", ann, "amount=6", 422, None),
        ("caller", "order-1", ("x-user", "bob"), amount, 418, None),
        ("forever", "order-1", ann, amount, 201, text),
        ("expired", "order-1", ann, amount, 418, None),
        ("default", "anonymous-1", nobody, amount, 201, text),
        ("default", "api-key-1", ("authorization", "Bearer sk_ann"), amount, 201, text),
        ("default", "cookie-1", ("cookie", "sid=ann"), amount, 201, text),
        ("default", "cookie-1", ("cookie", "sid=bob"), amount, 422, None),
        (
            "default",
            "8e03978e-40d5-43dd-bc93-6894a57f9324",
            ("cookie", "sid=ann"),
            amount,
            201,
            text,
        ),
        ("default", "header-1", ("x-auth-token", "ann"), amount, 201, text),
        ("default", "header-1", ("x-auth-token", "bob"), amount, 422, None),
        ("default", "jwt-1", jwt, amount, 201, text),
        ("default", "jwt-1", refreshed, amount, 422, None),
        ("default", "jwt-unfinished-1", jwt, "interrupt", 409, None),
        ("default", "jwt-unfinished-1", refreshed, "interrupt", 409, None),
        ("stripe", "", nobody, r#"{"id":"evt_1","pending_webhooks":1}"#, 201, text),
        ("stripe", "", nobody, r#"{"id":"evt_2","interrupt":true}"#, 418, None),
        ("github", "", ("x-github-delivery", "delivery-1"), "{}", 201, text),
    ] {
        let head = Request::post(format!("/{route}")).header(caller.0, caller.1);
        let head = if key.is_empty() { head } else { head.header("idempotency-key", key) };
        let response = send(&app, head, request).await;
        let answer = (response.status().as_u16(), is_replayed(&response));
        assert_eq!(
            answer,
            (status, body.is_some()),
            "{constructor} {prefix} {route} {key} {caller:?}"
        );
        if let Some(body) = body {
            assert_eq!(response.headers()["x-kept"], "yes");
            assert_eq!(to_bytes(response.into_body(), 1_000).await.unwrap(), body, "{route} {key}");
        }
    }
}
