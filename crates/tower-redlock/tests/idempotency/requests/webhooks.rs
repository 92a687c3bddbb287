//! A receiver of webhooks that has made the one call and set nothing else.

use axum::Router;
use axum::body::Body;
use axum::routing::post;
use http::{HeaderName, Request, StatusCode};
use redlock_core::Redlock;
use redlock_tests::{HANG, eventually};
use tower::ServiceExt;
use tower_redlock::idempotency::{EXPIRES_IN, EventId, IdempotencyLayer};
use tower_redlock::{LockScope, RedlockLayer};

use crate::callers::default_callers::interrupt;
use crate::support::{problem, text};
use crate::{Store, Work, is_replayed, once, send};

/// With `webhooks`, an event is not handled again for 30 days after its success.
#[tokio::test]
async fn an_event_is_handled_once_although_its_deliveries_differ() {
    for id in [EventId::field("id"), EventId::header(HeaderName::from_static("webhook-id"))] {
        let work = Work::ungated();
        let app = work.app(once(&Store::default()).webhooks(id));
        let deliver = async |path: &str, event: &str, attempt: u32| {
            let request = Request::post(format!("{path}?attempt={attempt}"))
                .header("webhook-id", event)
                .header("authorization", format!("bearer {attempt}"))
                .header("cookie", format!("balancer={attempt}"));
            let body = format!(r#"{{"id":"{event}","pending":{attempt},"note":"\ud83d"}}"#);
            send(&app, request, body).await
        };

        let first = deliver("/", "e1", 1).await;
        let days = first.headers()[EXPIRES_IN].to_str().unwrap().parse::<u64>().unwrap() / 86_400;
        assert!((29..=30).contains(&days), "{days}");
        assert_eq!(text(deliver("/", "e2", 1).await).await, "2");
        assert_eq!(text(deliver("/other", "e1", 1).await).await, "3", "another sender");

        let again = deliver("/", "e1", 2).await;
        assert!(is_replayed(&again));
        assert_eq!(text(again).await, "1");
        assert_eq!(work.times(), 3);
    }
}

#[tokio::test]
async fn an_event_is_handled_until_a_delivery_succeeds() {
    let work = Work::ungated();
    let layer = once(&Store::default()).webhooks(EventId::field("id"));
    let app = work.app(layer.lock(|lock| Ok(lock.wait(HANG))).unwrap());

    // The handler panics at 666.
    for (attempt, (answer, status)) in
        [(500, Some(500)), (666, None), (400, Some(400)), (200, Some(200)), (500, Some(200))]
            .into_iter()
            .enumerate()
    {
        let body = Body::from(format!(r#"{{"id":"e1","attempt":{attempt}}}"#));
        let request = Request::post("/").header("answer", answer).body(body).unwrap();
        let response = tokio::spawn(app.clone().oneshot(request)).await.ok();
        assert_eq!(response.map(|response| response.unwrap().status().as_u16()), status);
    }

    assert_eq!(work.times(), 4);
}

#[tokio::test]
async fn a_delivery_is_locked_out_while_another_one_is_handled() {
    let work = Work::default();
    let app = work.app(once(&Store::default()).webhooks(EventId::field("id")));
    let running = app.clone();

    let first =
        tokio::spawn(async move { send(&running, Request::post("/"), r#"{"id":1}"#).await });
    work.gate.entered().await;
    let second = send(&app, Request::post("/"), r#"{"id":1,"attempt":2}"#).await;
    assert_eq!(second.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert!(second.headers().contains_key("retry-after"));
    assert_eq!(problem(second).await["status"], 503);

    work.gate.open();
    assert_eq!(first.await.unwrap().status(), StatusCode::CREATED);
    assert_eq!(work.times(), 1);
}

/// A 410 tells many senders to switch the endpoint off.
#[tokio::test]
async fn an_event_whose_status_alone_is_stored_gets_that_status() {
    let id = HeaderName::from_static("webhook-id");
    let delivery = |event: &str| Request::post("/").header(&id, event);
    let work = Work::ungated();
    let layer = once(&Store::default()).webhooks(EventId::header(id.clone())).max_response_body(0);
    let app = work.app(layer.clone());
    let recovery = layer.recovery();

    for (event, status) in [("settled", StatusCode::OK), ("refused", StatusCode::FORBIDDEN)] {
        interrupt(&app, delivery(event)).await;
        let (id, _) = recovery.unfinished(1).await.unwrap()[0];
        let lock = async || recovery.lock(&id).await.unwrap();
        let request = eventually(HANG, "the lock is free", lock).await;
        request.complete_without_body(status).await.unwrap();
    }
    assert_eq!(text(send(&app, delivery("too-large"), "").await).await, "3");

    for (event, status) in [("settled", 200), ("refused", 403), ("too-large", 201)] {
        let again = send(&app, delivery(event), "").await;
        assert_eq!(again.status(), status, "{event}: {again:?}");
        assert!(is_replayed(&again), "{event}: {again:?}");
        assert!(!again.headers().contains_key("number"), "it may describe the lost body");
        assert_eq!(text(again).await, "");
        assert_eq!(work.times(), 3);
    }
}

#[tokio::test]
async fn shared_layers_with_and_without_the_call_find_the_events_of_each_other() {
    let work = Work::ungated();
    let layer = once(&Store::default());
    let earlier = work.app(layer.clone().key_field("id").safe_to_repeat());
    let later = work.app(layer.webhooks(EventId::field("id")));

    for (first, second, event) in
        [(&earlier, &later, r#"{"id":1}"#), (&later, &earlier, r#"{"id":2}"#)]
    {
        send(first, Request::post("/"), event).await;
        assert!(is_replayed(&send(second, Request::post("/"), event).await));
    }
}

#[tokio::test]
async fn the_accounts_of_a_sender_stay_apart_if_the_caller_was_set_before() {
    let account = |parts: &http::request::Parts| parts.uri.query().unwrap().to_owned();
    let layer = once(&Store::default()).caller(account).webhooks(EventId::field("id"));
    let app = Work::ungated().app(layer);
    for (path, number) in [("/?ann", "1"), ("/?bob", "2"), ("/?ann", "1")] {
        assert_eq!(text(send(&app, Request::post(path), r#"{"id":1}"#).await).await, number);
    }
}

#[tokio::test(start_paused = true)]
async fn each_temporary_refusal_of_a_delivery_is_a_503() {
    let redlock = Redlock::in_memory();
    let once = IdempotencyLayer::new(redlock.clone(), Store::default()).shared_between_callers();
    let once = once.webhooks(EventId::field("id"));
    let locks = async |scope: LockScope| scope.lock("account").await.map(drop);
    let route = Router::new().route("/", post(locks));
    let by_account = RedlockLayer::new(redlock.clone(), |_: &_| "account");

    let _held = redlock.lock("account").await.unwrap();
    let _permit = redlock.lock("seats").permits(2).await.unwrap();
    let _other = redlock.lock("seats").permits(2).await.unwrap();
    let by_seats = RedlockLayer::new(redlock.clone(), |_: &_| "seats").permits(2).unwrap();

    for (stack, app) in [
        route.clone().layer(once.clone()),
        route.clone().layer(once.clone()).layer(RedlockLayer::scope_only(redlock.clone())),
        route.clone().layer(by_account).layer(once.clone()),
        route.layer(by_seats).layer(once),
    ]
    .iter()
    .enumerate()
    {
        assert_eq!(
            send(app, Request::post("/"), r#"{"id":1}"#).await.status(),
            503,
            "stack {stack}"
        );
        let endless = futures_util::stream::pending::<Result<&[u8], std::io::Error>>();
        assert_eq!(send(app, Request::post("/"), Body::from_stream(endless)).await.status(), 503);
        assert_eq!(send(app, Request::post("/"), "{}").await.status(), 400);
    }
}
