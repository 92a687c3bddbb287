//! A client that disconnects at the last event of a response stream, just before the stream ends.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::Path;
use axum::routing::{MethodRouter, post};
use futures_util::{StreamExt, stream};
use http::request::Parts;
use http::{Request, StatusCode};
use http_body_util::BodyExt;
use redlock_core::Redlock;
use redlock_core::testing::Cluster;
use tokio::time::{Instant, sleep};
use tower::ServiceExt;
use tower_redlock::layer::{Disconnect, Hold};
use tower_redlock::{Locked, RedlockLayer};

use crate::support::{AFTER_CANCELLATION, Gate, send};
use crate::{AccountId, is_held};

const SECOND: Duration = Duration::from_secs(1);
const MILLISECOND: Duration = Duration::from_millis(1);
const KEY: &str = "account:7";

fn until_body_ends(redlock: &Redlock, key: &'static str) -> RedlockLayer {
    RedlockLayer::new(redlock.clone(), move |_: &Parts| key).hold(Hold::Body)
}

/// Yields the last event, and ends after `last_work`.
fn done_and_then(last_work: impl Future<Output = ()> + Send + 'static) -> Body {
    let end = stream::once(last_work).filter_map(async |()| None);
    Body::from_stream(stream::iter(["[DONE]"]).chain(end).map(Ok::<_, Infallible>))
}

/// A chat whose stream saves the conversation after its last event.
#[derive(Clone)]
struct Chat {
    saves_for: Duration,
    saved: Arc<AtomicU32>,
}

impl Chat {
    fn saving_for(saves_for: Duration) -> Self {
        Self { saves_for, saved: Arc::default() }
    }

    async fn save(self) {
        sleep(self.saves_for).await;
        self.saved.fetch_add(1, Ordering::SeqCst);
    }

    fn saved(&self) -> u32 {
        self.saved.load(Ordering::SeqCst)
    }

    fn route(&self) -> MethodRouter {
        let chat = self.clone();
        post(async move || done_and_then(chat.save()))
    }

    /// The routes whose stream runs under [`KEY`].
    fn locked_routes(&self, redlock: &Redlock) -> [MethodRouter; 5] {
        let chat = self.clone();
        let with_argument = post(async move |account: Locked<Path<AccountId>>| {
            done_and_then(async move {
                chat.save().await;
                drop(account);
            })
        });
        let account = || until_body_ends(redlock, KEY);
        let scope_only = || RedlockLayer::scope_only(redlock.clone());
        [
            with_argument.layer(scope_only()),
            self.route().layer(account()),
            self.route().layer(account().finish_within(60 * SECOND).unwrap()),
            self.route().layer((until_body_ends(redlock, "outer"), account())),
            self.route().layer((scope_only().hold(Hold::Body), account())),
        ]
    }
}

fn app(route: MethodRouter) -> Router {
    Router::new().route("/{id}", route)
}

/// Sends a message, and returns the response body after its last event.
async fn read_last_event(route: MethodRouter) -> Body {
    let response = send(app(route), Request::post("/7")).await;
    assert_eq!(response.status(), StatusCode::OK);
    let mut body = response.into_body();
    body.frame().await.unwrap().unwrap();
    body
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_ends_within_a_second_finishes_under_its_lock_and_frees_it() {
    for millis in [5, 50, 990] {
        let cluster = Cluster::new(1);
        let chat = Chat::saving_for(millis * MILLISECOND);

        for (case, route) in (1..).zip(chat.locked_routes(&cluster.redlock())) {
            drop(read_last_event(route).await);

            sleep(chat.saves_for - MILLISECOND).await;
            assert!(cluster.server(0).holder(KEY).is_some(), "{millis} ms, {case}");
            sleep(5 * MILLISECOND).await;
            assert_eq!(chat.saved(), case, "{millis} ms");
            assert_eq!(cluster.server(0).holders(), [], "{millis} ms, {case}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn nested_layers_share_one_second_and_then_keep_their_keys() {
    let redlock = Redlock::in_memory();
    let chat = Chat::saving_for(1_010 * MILLISECOND);

    for (case, route) in chat.locked_routes(&redlock).into_iter().enumerate() {
        drop(read_last_event(route).await);
        sleep(5 * SECOND).await;

        assert_eq!(chat.saved(), 0, "{case}");
        assert!(is_held(&redlock, KEY).await, "{case}");
        sleep(AFTER_CANCELLATION).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_whose_keys_are_free_at_once_is_not_read_on() {
    let redlock = Redlock::in_memory();
    let chat = Chat::saving_for(5 * MILLISECOND);
    let account = || until_body_ends(&redlock, KEY);

    for layer in [account().on_disconnect(Disconnect::Cancel), account().read()] {
        drop(read_last_event(chat.route().layer(layer)).await);
        sleep(2 * SECOND).await;

        assert_eq!(chat.saved(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_has_lost_its_lock_is_not_read_on_and_keeps_its_key() {
    for is_polled_after_the_loss in [true, false] {
        let redlock = Redlock::in_memory();
        let chat = Chat::saving_for(5 * MILLISECOND);
        let limited = until_body_ends(&redlock, KEY).max_hold(2 * SECOND).unwrap();
        let mut body = read_last_event(chat.route().layer(limited)).await;

        sleep(2 * SECOND + MILLISECOND).await;
        if is_polled_after_the_loss {
            body.frame().await.unwrap().unwrap_err();
        }
        drop(body);
        sleep(2 * SECOND).await;

        assert_eq!(chat.saved(), 0, "{is_polled_after_the_loss}");
        assert!(is_held(&redlock, KEY).await, "{is_polled_after_the_loss}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_loses_its_lock_within_the_second_is_stopped_at_once() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let pass = gate.handler();
    let limited = until_body_ends(&redlock, KEY).max_hold(SECOND / 2).unwrap();

    drop(read_last_event(post(async move || done_and_then(pass())).layer(limited)).await);
    let disconnected_at = Instant::now();
    gate.dropped().await;

    assert!(disconnected_at.elapsed() <= SECOND / 2, "{:?}", disconnected_at.elapsed());
}

#[tokio::test(start_paused = true)]
async fn an_endless_stream_that_never_waits_is_stopped_after_a_second() {
    let redlock = Redlock::in_memory();
    let layer = until_body_ends(&redlock, KEY);
    let endless = async || Body::from_stream(stream::repeat(Ok::<_, Infallible>("ab")));

    drop(read_last_event(post(endless).layer(layer.clone())).await);
    let disconnected_at = Instant::now();
    layer.detached().finished().await;

    assert_eq!(disconnected_at.elapsed().as_secs(), 1);
    assert!(is_held(&redlock, KEY).await);
}

/// A bidirectional gRPC method takes a cancelled request for one that has ended.
#[tokio::test(start_paused = true)]
async fn a_stream_that_reads_its_request_does_not_save_half_of_it_after_the_disconnect() {
    for reset in [Some(io::ErrorKind::ConnectionReset), None] {
        let redlock = Redlock::in_memory();
        let chat = Chat::saving_for(5 * MILLISECOND);
        let saves = chat.clone();
        let bidirectional = post(async move |mut request: Body| {
            done_and_then(async move {
                while let Some(Ok(_)) = request.frame().await {}
                saves.save().await;
            })
        });
        let end = reset.map(|kind| Err(io::Error::from(kind)));
        let half = stream::iter([Ok(Bytes::from("half"))].into_iter().chain(end));
        let request = Request::post("/7").body(Body::from_stream(half)).unwrap();
        let app = app(bidirectional.layer(until_body_ends(&redlock, KEY)));

        let mut body = app.oneshot(request).await.unwrap().into_body();
        body.frame().await.unwrap().unwrap();
        drop(body);
        sleep(2 * SECOND).await;

        assert_eq!(chat.saved(), 0, "{reset:?}");
    }
}
