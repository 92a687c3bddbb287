//! A service that has added `caller`, with `previously_without_caller`.

use std::collections::HashSet;
use std::sync::Arc;

use axum::routing::post;
use axum::{Extension, Router};
use http::request::{Builder, Parts};
use http::{Request, Response};
use parking_lot::Mutex;
use redlock_core::Redlock;
use redlock_tests::{HANG, Log, own_process};
use tower_redlock::idempotency::{EventId, IdempotencyLayer, WithoutCaller};
use tower_redlock::records::{MemoryRecords, RecordId, RecordStore};

use crate::callers::default_callers::{earlier_with_token, interrupt, token};
use crate::callers::stored::{Earlier, own_id};
use crate::policy::{Policy, WithPolicy};
use crate::support::{problem, text};
use crate::test_store::{Call, Observed, Observer};
use crate::{Store, Work, is_replayed, keyed, send};

const POLICIES: [Policy; 3] = [Policy::Refuse, Policy::RerunAtOnce, Policy::SafeToRepeat];

/// No guess reads this header.
fn user(parts: &Parts) -> String {
    parts.headers["x-consumer-id"].to_str().unwrap().to_owned()
}

fn of(user: &str) -> Builder {
    keyed("order-1").header("x-consumer-id", user)
}

fn credentials() -> [(&'static str, String); 5] {
    let plain = |name, value: &str| (name, value.to_owned());
    [
        plain("accept", "*/*"),
        plain("x-api-key", "ann"),
        plain("authorization", "bearer ann"),
        plain("cookie", "s=ann"),
        ("authorization", token(1)),
    ]
}

fn ann((name, value): &(&str, String)) -> Builder {
    of("ann").header(*name, value)
}

fn with_token(expires: u32) -> Builder {
    of("ann").header("authorization", token(expires))
}

/// The layer with and without `previously_without_caller`.
fn layers<T: RecordStore>(store: T, policy: Policy) -> [IdempotencyLayer; 2] {
    let named = IdempotencyLayer::new(Redlock::in_memory(), store).caller(user).with_policy(policy);
    [named.clone().previously_without_caller(), named]
}

fn waiting(store: &Store, policy: Policy) -> IdempotencyLayer {
    let [adding, _] = layers(Arc::clone(store), policy);
    adding.wait(HANG)
}

fn tells_id(layer: IdempotencyLayer) -> Router {
    let handler = async |Extension(id): Extension<RecordId>| id.to_string();
    Router::new().route("/", post(handler)).layer(layer)
}

/// Collects the ids under which the layer writes.
#[derive(Default)]
struct Writes(Mutex<HashSet<RecordId>>);

impl Observer for Writes {
    async fn before(&self, call: Call, id: &RecordId) {
        if !matches!(call, Call::Find | Call::Peek) {
            self.0.lock().insert(*id);
        }
    }
}

#[tokio::test]
async fn a_new_request_writes_only_under_its_own_id() {
    for credentials in &credentials() {
        for policy in POLICIES {
            let store =
                Arc::new(Observed { store: MemoryRecords::new(), observer: Writes::default() });
            let [adding, _] = layers(Arc::clone(&store), policy);

            send(&Work::ungated().app(adding), ann(credentials), "").await;

            let written = store.observer.0.lock();
            assert_eq!(*written, [own_id("ann", "order-1")].into(), "{credentials:?}, {policy:?}");
        }
    }
}

#[tokio::test]
async fn instances_with_and_without_the_call_lock_a_duplicate_out_and_then_replay_it() {
    for (credentials, policy) in
        credentials().iter().flat_map(|one| POLICIES.map(|policy| (one, policy)))
    {
        for (first, second) in [(0, 0), (0, 1), (1, 0)] {
            let case = format!("{credentials:?}, {policy:?}, from {first} to {second}");
            let work = Work::default();
            let apps = layers(Store::default(), policy).map(|layer| work.app(layer));

            let duplicate = async {
                work.gate.entered().await;
                let response = send(&apps[second], ann(credentials), "").await;
                work.gate.open();
                response
            };
            let (_, duplicate) = tokio::join!(send(&apps[first], ann(credentials), ""), duplicate);
            let retry = send(&apps[second], ann(credentials), "").await;
            let other = send(&apps[second], ann(credentials), "other").await;

            assert_eq!(duplicate.status(), 423, "{case}");
            assert!(is_replayed(&retry), "{case}");
            assert_eq!(other.status(), 422, "{case}");
            assert_eq!(work.times(), 1, "{case}");
        }
    }
}

#[tokio::test]
async fn users_with_one_legacy_id_run_at_once_and_get_their_own_responses() {
    for (name, value) in &credentials() {
        let [adding, _] = layers(Store::default(), Policy::Refuse);
        let slow = Work::default();
        let apps = [slow.app(adding.clone()), tells_id(adding)];
        let of = |user| of(user).header(*name, value);

        let of_bob = async {
            slow.gate.entered().await;
            let response = send(&apps[1], of("bob"), "").await;
            slow.gate.open();
            response
        };
        let (_, of_bob) = tokio::join!(send(&apps[0], of("ann"), ""), of_bob);

        assert_eq!(text(of_bob).await, own_id("bob", "order-1").to_string());
        assert_eq!(text(send(&apps[1], of("ann"), "").await).await, "1");
    }
}

#[tokio::test]
async fn a_request_that_began_without_a_caller_finishes_under_its_legacy_id() {
    for credentials in &credentials() {
        let store = Store::default();
        let earlier = Earlier::new("order-1").with(credentials.0, &credentials.1);
        earlier.interrupt(&store).await;
        let layer = waiting(&store, Policy::RerunAtOnce);
        let app = tells_id(layer.clone());

        interrupt(&Work::ungated().app(layer), ann(credentials)).await;
        let finished = send(&app, ann(credentials), "").await;
        let retry = send(&app, ann(credentials), "").await;

        assert_eq!(text(finished).await, earlier.id().to_string());
        assert!(is_replayed(&retry));
        assert!(!retry.headers().contains_key("redlock-record"));
        assert!(store.find(&own_id("ann", "order-1")).await.unwrap().is_none());
    }
}

#[tokio::test]
async fn a_refreshed_token_is_refused_before_while_and_after_an_earlier_request_is_finished() {
    let work = Work::default();
    let store = Store::default();
    let earlier = earlier_with_token(1);
    earlier.interrupt(&store).await;
    let [adding, _] = layers(store, Policy::RerunAtOnce);
    let app = work.app(adding);

    let before = send(&app, with_token(2), "").await;
    let during = async {
        work.gate.entered().await;
        let response = send(&app, with_token(2), "").await;
        work.gate.open();
        response
    };
    let (finished, during) = tokio::join!(send(&app, with_token(1), ""), during);
    let after = send(&app, with_token(2), "").await;

    assert_eq!(finished.status(), 201);
    for (refused, status) in [(before, 409), (during, 423), (after, 422)] {
        assert_eq!(refused.status(), status);
        assert!(!text(refused).await.contains(&earlier.id().to_string()));
    }
    assert_eq!(work.times(), 1);
}

/// A crash came between the attempt and its alias, and the retry with the second token has run.
#[tokio::test]
async fn an_attempt_without_an_alias_is_not_continued_after_a_retry_with_another_token() {
    for (is_finished, status) in [(false, 409), (true, 422)] {
        let work = Work::ungated();
        let store = Store::default();
        Earlier::new("order-1").with("authorization", token(1)).interrupt(&store).await;
        earlier_with_token(2).interrupt(&store).await;
        if is_finished {
            earlier_with_token(2).finish(&store).await;
        }
        let app = work.app(waiting(&store, Policy::RerunAtOnce));

        assert_eq!(send(&app, with_token(1), "").await.status(), status);
        assert_eq!(work.times(), 0);
    }
}

#[tokio::test]
async fn an_attempt_under_the_own_id_comes_before_an_earlier_attempt_but_not_before_a_response() {
    let store = Store::default();
    let layer = waiting(&store, Policy::RerunAtOnce);
    let earlier = Earlier::new("order-1");
    for user in ["ann", "bob"] {
        interrupt(&Work::ungated().app(layer.clone()), of(user)).await;
    }
    let app = tells_id(layer);

    earlier.interrupt(&store).await;
    assert_eq!(text(send(&app, of("ann"), "").await).await, own_id("ann", "order-1").to_string());

    earlier.finish(&store).await;
    assert_eq!(text(send(&app, of("bob"), "").await).await, "paid");
}

#[tokio::test]
async fn a_copy_under_the_legacy_id_is_never_replayed() {
    for key in ["order-1", "8e03978e-40d5-43dd-bc93-6894a57f9324"] {
        let store = Store::default();
        Earlier::new(key).with_stored("redlock-record", "copy").finish(&store).await;
        let app = tells_id(waiting(&store, Policy::Refuse));

        let response = send(&app, keyed(key).header("x-consumer-id", "bob"), "").await;

        assert_eq!(text(response).await, own_id("bob", key).to_string());
    }
}

#[tokio::test]
async fn a_recovered_request_that_began_without_a_caller_is_handled_only_if_it_was_aborted() {
    for (expires, was_done, status) in
        [(1, true, 200), (2, true, 422), (1, false, 201), (2, false, 201)]
    {
        let work = Work::ungated();
        let store = Store::default();
        let earlier = earlier_with_token(1);
        earlier.interrupt(&store).await;
        let layer = waiting(&store, Policy::Refuse);
        let app = work.app(layer.clone());
        assert_eq!(send(&app, with_token(expires), "").await.status(), 409);

        let attempt = layer.recovery().lock(&earlier.id()).await.unwrap().unwrap();
        if was_done {
            attempt.complete(Response::new("paid")).await.unwrap();
        } else {
            attempt.abort().await.unwrap();
        }

        for _ in 0..2 {
            assert_eq!(send(&app, with_token(expires), "").await.status(), status);
        }
        assert_eq!(work.times(), usize::from(!was_done));
        assert_eq!(layer.recovery().unfinished(9).await.unwrap(), []);
    }
}

#[tokio::test]
async fn the_other_ways_to_name_a_caller_can_be_added_too() {
    type Setup = fn(IdempotencyLayer<WithoutCaller>) -> IdempotencyLayer;
    let event = r#"{"id":1}"#;
    let anonymous = Earlier::new("1").with_body(event);
    let guessed = anonymous.clone().with("authorization", "Basic YTpi");
    let changes: [(_, Setup); 3] = [
        (&guessed, |layer| layer.key_field("id").shared_between_callers()),
        (&guessed, |layer| layer.webhooks(EventId::field("id"))),
        // `webhooks` alone ignores credentials.
        (&anonymous, |layer| layer.webhooks(EventId::field("id")).caller(user)),
    ];

    for (earlier, setup) in changes {
        let store = Store::default();
        earlier.finish(&store).await;
        let layer = setup(IdempotencyLayer::new(Redlock::in_memory(), store));
        let app = Work::ungated().app(layer.previously_without_caller());
        let request = || {
            Request::post("/").header("x-consumer-id", "ann").header("authorization", "Basic YTpi")
        };

        assert_eq!(text(send(&app, request(), event).await).await, "paid");
        assert_eq!(text(send(&app, request(), r#"{"id":2}"#).await).await, "1");
    }
}

#[tokio::test]
async fn a_409_names_a_legacy_id_only_to_its_token_and_the_log_always_does() {
    own_process!();

    for (expires, is_named) in [(1, true), (2, false)] {
        let log = Log::listen(tracing::Level::WARN);
        let store = Store::default();
        let earlier = earlier_with_token(1);
        earlier.interrupt(&store).await;
        let id = earlier.id().to_string();
        let app = tells_id(waiting(&store, Policy::Refuse));

        let refused = problem(send(&app, with_token(expires), "").await).await;

        assert_eq!(refused["status"], 409);
        assert_eq!(refused["record_id"].as_str(), is_named.then_some(&*id));
        assert_eq!(refused.to_string().contains(&id), is_named);
        assert!(log.text().contains(&id), "{}", log.text());
    }
}
