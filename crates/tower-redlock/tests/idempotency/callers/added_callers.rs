//! A service that adds `caller`, while instances without it run beside the new ones.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::routing::post;
use axum::{Extension, Router};
use http::request::{Builder, Parts};
use http::{Request, Response};
use redlock_core::Redlock;
use redlock_tests::{HANG, Log, own_process};
use tower_redlock::idempotency::{
    EventId, IdempotencyLayer, PendingRecord, RecordId, RecordStore, Unfinished, WithoutCaller,
};

use crate::callers::default_callers::{interrupt, jwt};
use crate::support::{problem, text};
use crate::test_store::TestStore;
use crate::{Store, Work, guessing, is_replayed, keyed, send};

const POLICIES: [Unfinished; 3] =
    [Unfinished::Refuse, Unfinished::PassToHandler, Unfinished::Rerun];

/// No guess reads this header.
fn user(parts: &Parts) -> String {
    parts.headers["x-consumer-id"].to_str().unwrap().to_owned()
}

fn of(user: &str) -> Builder {
    keyed("order-1").header("x-consumer-id", user)
}

fn token(number: u32) -> (&'static str, String) {
    ("authorization", format!("Bearer {}", jwt(&format!(r#"{{"sub":"ann","exp":{number}}}"#))))
}

fn credentials() -> [(&'static str, String); 5] {
    let plain = |name, value: &str| (name, value.to_owned());
    [
        plain("accept", "*/*"),
        plain("x-api-key", "ann"),
        plain("authorization", "bearer ann"),
        plain("cookie", "s=ann"),
        token(1),
    ]
}

fn ann((name, value): &(&str, String)) -> Builder {
    of("ann").header(*name, value)
}

/// The layer before, during and after the change.
fn stages<T>(before: IdempotencyLayer<T>) -> [IdempotencyLayer<T>; 3] {
    let after = before.clone().caller(user);
    [before, after.clone().previously_without_caller(), after]
}

fn waiting(policy: Unfinished) -> IdempotencyLayer<Store> {
    guessing(&Store::default()).on_unfinished(policy).lock(|lock| Ok(lock.wait(HANG))).unwrap()
}

/// The stages that run side by side, in both orders.
const NEIGHBORS: [(usize, usize); 5] = [(0, 1), (1, 0), (1, 1), (1, 2), (2, 1)];

/// Instances without `caller` still run. No request is handled twice, within the limits of a layer
/// without `caller`.
#[tokio::test]
async fn a_duplicate_is_locked_out_and_then_replayed_while_a_caller_is_added() {
    for (credentials, policy) in
        credentials().iter().flat_map(|one| POLICIES.map(|policy| (one, policy)))
    {
        for (first, second) in NEIGHBORS {
            let case = format!("{credentials:?}, {policy:?}, from {first} to {second}");
            let work = Work::default();
            let store = Store::default();
            let apps = stages(guessing(&store).on_unfinished(policy)).map(|layer| work.app(layer));
            let app = apps[first].clone();
            let request = ann(credentials);

            let running = tokio::spawn(async move { send(&app, request, "").await });
            work.gate.entered().await;
            tokio::select! {
                twin = send(&apps[second], ann(credentials), "") => assert_eq!(twin.status(), 423, "{case}"),
                () = work.gate.entered() => panic!("handled twice: {case}"),
            }
            work.gate.open();
            running.await.unwrap();
            let retry = send(&apps[second], ann(credentials), "").await;

            assert!(is_replayed(&retry), "{case}");
            assert!(!retry.headers().contains_key("redlock-record"), "{case}");
            assert_eq!(
                send(&apps[second], ann(credentials), "other").await.status(),
                422,
                "{case}"
            );
            assert_eq!(work.times(), 1, "{case}");
            assert_eq!(store.unfinished(9).await.unwrap(), [], "{case}");
        }
    }
}

#[tokio::test]
async fn a_refreshed_token_is_not_handled_again_while_a_caller_is_added() {
    for (first, second) in NEIGHBORS {
        for is_interrupted in [false, true] {
            let work = Work::ungated();
            let apps = stages(waiting(Unfinished::Refuse)).map(|layer| work.app(layer));

            if is_interrupted {
                interrupt(&apps[first], ann(&token(1))).await;
            } else {
                drop(send(&apps[first], ann(&token(1)), "").await);
            }
            let status = match (is_interrupted, first.min(second)) {
                (true, _) => 409,
                (false, 0) => 422,
                (false, _) => 201,
            };
            let retry = send(&apps[second], ann(&token(2)), "").await;

            assert_eq!(retry.status(), status, "from {first} to {second}");
            assert_eq!(work.times(), 1, "from {first} to {second}");
        }
    }
}

#[tokio::test]
async fn an_interrupted_request_keeps_its_id_while_a_caller_is_added() {
    for credentials in &credentials() {
        for (first, second) in NEIGHBORS {
            let layers = stages(waiting(Unfinished::PassToHandler));
            interrupt(&Work::ungated().app(layers[first].clone()), ann(credentials)).await;
            let unfinished = layers[second].recovery().unfinished(9).await.unwrap();
            let [(id, _)] = unfinished[..] else { panic!("{unfinished:?}") };
            let tells_id = post(async |Extension(id): Extension<RecordId>| id.to_string());
            let app = Router::new().route("/", tells_id).layer(layers[second].clone());

            let retry = send(&app, ann(credentials), "").await;

            match second {
                0 => assert_eq!(retry.status(), 409, "that instance would give it another id"),
                _ => assert_eq!(text(retry).await, id.to_string()),
            }
        }
    }
}

#[tokio::test]
async fn a_recovered_request_is_handled_once_while_a_caller_is_added() {
    for (first, was_done) in [(0, false), (0, true), (1, false), (1, true)] {
        let work = Work::ungated();
        let layers = stages(waiting(Unfinished::Refuse));
        let recovery = layers[1].recovery();
        let apps = layers.map(|layer| work.app(layer));

        interrupt(&apps[first], of("ann")).await;
        assert_eq!(send(&apps[1], of("ann"), "").await.status(), 409);

        let (id, _) = recovery.unfinished(9).await.unwrap()[0];
        let attempt = recovery.lock(&id).await.unwrap().unwrap();
        if was_done {
            attempt.complete(Response::new("paid")).await.unwrap();
        } else {
            attempt.abort().await.unwrap();
        }
        assert_eq!(is_replayed(&send(&apps[1], of("ann"), "").await), was_done);

        send(&apps[0], of("ann"), "").await;
        assert_eq!(work.times(), if was_done { 1 } else { 2 });
    }
}

#[tokio::test]
async fn users_with_one_earlier_id_get_their_own_responses_once_they_are_named() {
    for credentials in &credentials() {
        let work = Work::ungated();
        let [before, during, _] = stages(waiting(Unfinished::Refuse)).map(|layer| work.app(layer));
        let of = |user| of(user).header(credentials.0, &credentials.1);
        interrupt(&during, of("cay")).await;
        for (user, number) in [("ann", "2"), ("bob", "3"), ("ann", "2"), ("bob", "3")] {
            assert_eq!(text(send(&during, of(user), "").await).await, number);
        }
        assert_eq!(send(&before, of("cay"), "").await.status(), 409);

        let [_, during, _] = stages(waiting(Unfinished::Refuse)).map(|layer| work.app(layer));
        for (user, number) in [("ann", "4"), ("bob", "5"), ("ann", "4"), ("bob", "5")] {
            assert_eq!(text(send(&during, of(user), "").await).await, number);
        }
    }
}

#[tokio::test]
async fn a_guest_does_not_get_the_response_of_a_named_user() {
    let work = Work::ungated();
    let [_, during, _] = stages(guessing(&Store::default())).map(|layer| work.app(layer));

    send(&during, of("user:ann"), "").await;
    let guest = send(&during, of("guest:1"), "").await;

    assert_eq!(text(guest).await, "2");
}

#[tokio::test]
async fn a_request_that_did_no_work_is_handled_by_an_instance_without_a_caller() {
    for (credentials, policy) in
        credentials().iter().flat_map(|one| POLICIES.map(|policy| (one, policy)))
    {
        let layer = waiting(policy).record_if(|response| response.status != 429);
        let [before, during, _] = stages(layer).map(|layer| Work::ungated().app(layer));
        send(&during, ann(credentials).header("answer", 429), "").await;
        assert_eq!(send(&before, ann(credentials), "").await.status(), 201, "{policy:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_is_not_handled_unless_an_instance_without_a_caller_can_find_it() {
    let work = Work::ungated();
    let store = Arc::new(TestStore::default());
    let layer = IdempotencyLayer::new(Redlock::in_memory(), Arc::clone(&store)).guessing_callers();

    let [before, during, _] =
        stages(layer.on_unfinished(Unfinished::Rerun)).map(|layer| work.app(layer));
    store.begin_fails.store(true, Ordering::SeqCst);
    assert_eq!(send(&during, of("ann"), "").await.status(), 503);

    store.begin_fails.store(false, Ordering::SeqCst);
    store.save_fails.store(true, Ordering::SeqCst);
    assert_eq!(send(&during, of("ann"), "").await.status(), 201);
    assert_eq!(send(&before, of("ann"), "").await.status(), 409);
    assert_eq!(work.times(), 1);
}

#[tokio::test]
async fn the_other_ways_to_name_a_caller_can_be_added_too() {
    type Setup = fn(IdempotencyLayer<Store, WithoutCaller>) -> IdempotencyLayer<Store>;
    let webhooks: Setup = |layer| layer.webhooks(EventId::field("id"));
    let by_field: Setup = |layer| layer.key_field("id").guessing_callers();
    let changes: [(Setup, Setup); 3] = [
        (by_field, |layer| layer.key_field("id").shared_between_callers()),
        (by_field, webhooks),
        (webhooks, |layer| layer.webhooks(EventId::field("id")).caller(user)),
    ];

    for (before, after) in changes {
        let work = Work::ungated();
        let layer = IdempotencyLayer::new(Redlock::in_memory(), Store::default());
        let apps = [before(layer.clone()), after(layer).previously_without_caller()]
            .map(|layer| work.app(layer));
        for first in [0, 1] {
            let request = || {
                Request::post("/")
                    .header("x-consumer-id", "ann")
                    .header("authorization", "Basic YTpi")
            };
            let event = format!(r#"{{"id":{first}}}"#);
            send(&apps[first], request(), event.clone()).await;
            assert!(is_replayed(&send(&apps[1 - first], request(), event).await));
        }
    }
}

#[tokio::test]
async fn a_409_names_only_the_own_record_and_the_log_the_one_that_the_handler_had() {
    own_process!();
    let log = Log::listen(tracing::Level::WARN);

    let cookie = ("cookie", "s=ann".to_owned());
    for (first, second, sent, repeated, is_own) in [
        (0, 0, &cookie, &cookie, true),
        (0, 1, &cookie, &cookie, true),
        (1, 1, &token(1), &token(2), true),
        (1, 2, &cookie, &cookie, true),
        // Nothing proves that these come from the sender of the first request.
        (1, 0, &cookie, &cookie, false),
        (1, 0, &token(1), &token(2), false),
        (0, 0, &token(1), &token(2), false),
    ] {
        let case = format!("from {first} to {second}, {}", sent.0);
        let layers = stages(waiting(Unfinished::Refuse));
        let handler = async |record: PendingRecord| {
            record.leave_unfinished(Response::new(record.id().to_string()))
        };
        let apps = layers.map(|layer| Router::new().route("/", post(handler)).layer(layer));

        let id = text(send(&apps[first], ann(sent), "").await).await;
        let earlier = log.lines("was interrupted").len();
        let refused = problem(send(&apps[second], ann(repeated), "").await).await;

        assert_eq!(refused["status"], 409, "{case}");
        assert_eq!(refused["record_id"].as_str(), is_own.then_some(&*id), "{case}");
        assert_eq!(refused.to_string().contains(&id), is_own, "{case}");
        assert!(log.lines("was interrupted")[earlier].contains(&id), "{case}");
    }
}
