//! A timeout inside of the lock layer cancels the handler, whose last statement may still run.

use std::future::pending;
use std::io;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::error_handling::HandleErrorLayer;
use axum::extract::{Path, Request};
use axum::middleware::map_response;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, post};
use axum::{BoxError, Router};
use futures_util::stream;
use http::StatusCode;
use http::request::Parts;
use redlock_core::testing::Cluster;
use redlock_core::{Key, Redlock};
use redlock_tests::{HANG, Log, own_process};
use serde::Deserialize;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};
use tower::layer::layer_fn;
use tower::{ServiceExt, service_fn};
use tower_http::timeout::TimeoutLayer;
use tower_redlock::idempotency::{IdempotencyLayer, PendingRecord, REPLAYED};
use tower_redlock::layer::{Disconnect, Hold};
use tower_redlock::read_body::ReadBodyLayer;
use tower_redlock::records::MemoryRecords;
use tower_redlock::{LockResource, LockScope, Locked, RedlockLayer};
use tracing::Level;

use crate::support::{Gate, problem, send};
use crate::{is_held, with_key};

const SECOND: Duration = Duration::from_secs(1);
const MOMENT: Duration = Duration::from_millis(100);

/// The default of the configuration.
const TTL: Duration = Duration::from_secs(10);

/// The key of a `Locked<Path<AccountId>>` for the requests of [`call`].
const ACCOUNT: &str = "account:7";

#[derive(Deserialize)]
struct AccountId(u64);

impl LockResource for AccountId {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("account:{}", self.0))
    }
}

fn lock(redlock: &Redlock, key: &'static str) -> RedlockLayer {
    RedlockLayer::new(redlock.clone(), move |_: &Parts| key)
}

fn scope_only(redlock: &Redlock) -> RedlockLayer {
    RedlockLayer::scope_only(redlock.clone())
}

fn once(redlock: &Redlock) -> IdempotencyLayer {
    IdempotencyLayer::new(redlock.clone(), MemoryRecords::new()).shared_between_callers()
}

fn answers_after(seconds: u32, status: u16) -> TimeoutLayer {
    TimeoutLayer::with_status_code(StatusCode::from_u16(status).unwrap(), seconds * SECOND)
}

fn hangs() -> MethodRouter {
    post(pending::<()>)
}

fn hangs_with_argument() -> MethodRouter {
    post(async |_account: Locked<Path<AccountId>>| pending::<()>().await)
}

async fn as_500(_: BoxError) -> StatusCode {
    StatusCode::INTERNAL_SERVER_ERROR
}

fn app(route: MethodRouter) -> Router {
    Router::new().route("/{id}", route)
}

async fn call(route: MethodRouter) -> Response {
    send(app(route), with_key("/7", "1")).await
}

/// Checks that the server has exactly these keys for one TTL from now on, and none afterwards.
async fn assert_kept(cluster: &Cluster, keys: &[&str], case: usize) {
    for pause in [MOMENT, TTL - 2 * MOMENT] {
        sleep(pause).await;
        let holders = cluster.server(0).holders();
        assert_eq!(holders.len(), keys.len(), "{case}: {holders:?}");
        assert!(keys.iter().all(|&key| cluster.server(0).holder(key).is_some()), "{case}");
    }

    sleep(2 * MOMENT).await;
    assert_eq!(cluster.server(0).holders(), [], "{case}");
}

#[tokio::test(start_paused = true)]
async fn a_deposit_that_follows_a_timeout_sees_the_late_update_of_the_cancelled_one() {
    let balance = watch::Sender::new(0);
    let database = balance.clone();
    let deposit = post(async move |Path(seconds): Path<u32>| {
        let read = *database.borrow();
        // Like a statement that was sent, the task goes on when the handler is cancelled.
        let update = tokio::spawn(async move {
            sleep(seconds * SECOND).await;
            database.send_replace(read + 1);
        });
        update.await.unwrap();
    });
    let lock = lock(&Redlock::in_memory(), ACCOUNT).wait(HANG);
    let app = app(deposit.layer((lock, answers_after(1, 408))));

    let slow = send(app.clone(), Request::post("/3")).await;
    let next = send(app, Request::post("/0")).await;
    sleep(TTL).await;

    assert_eq!(slow.status(), StatusCode::REQUEST_TIMEOUT);
    assert_eq!(next.status(), StatusCode::OK);
    assert_eq!(*balance.borrow(), 2);
}

#[tokio::test(start_paused = true)]
async fn each_kind_of_exclusive_lock_is_kept_for_one_ttl_after_a_408_or_a_504() {
    let cluster = Cluster::new(1);
    let redlock = cluster.redlock();
    let account = || lock(&redlock, ACCOUNT);
    let locks_itself = post(async |scope: LockScope| {
        scope.lock(ACCOUNT).await.unwrap();
        pending::<()>().await;
    });

    for status in [408, 504] {
        let limit = || answers_after(1, status);
        let routes = [
            hangs().layer((account(), limit())),
            hangs().layer((account().hold(Hold::Body), limit())),
            hangs().layer((account().finish_within(60 * SECOND).unwrap(), limit())),
            hangs_with_argument().layer((scope_only(&redlock), limit())),
            locks_itself.clone().layer((scope_only(&redlock), limit())),
            // The lock of the idempotency key is free at once in each of these.
            hangs_with_argument().layer((once(&redlock), limit())),
            hangs_with_argument().layer((scope_only(&redlock), once(&redlock), limit())),
            hangs().layer((once(&redlock), account(), limit())),
            hangs().layer((account(), once(&redlock), limit())),
        ];

        for (case, route) in routes.into_iter().enumerate() {
            assert_eq!(call(route).await.status(), status, "{case}");

            assert_kept(&cluster, &[ACCOUNT], case).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_writer_and_a_single_permit_are_kept_but_a_reader_and_one_of_two_permits_are_not() {
    let cluster = Cluster::new(1);
    let account = || lock(&cluster.redlock(), ACCOUNT);
    let cases = [
        (account().write(), true),
        (account().permits(1).unwrap(), true),
        (account().read(), false),
        (account().permits(2).unwrap(), false),
    ];

    for (case, (layer, is_kept)) in cases.into_iter().enumerate() {
        call(hangs().layer((layer, answers_after(1, 504)))).await;
        sleep(MOMENT).await;

        assert_eq!(!cluster.server(0).holders().is_empty(), is_kept, "{case}");
        sleep(TTL).await;
    }
}

#[tokio::test(start_paused = true)]
async fn of_all_grpc_codes_only_cancelled_and_deadline_exceeded_keep_the_key() {
    let cluster = Cluster::new(1);

    for number in 0..=16 {
        let code = Code::from_i32(number);
        let method = post(async move || Status::new(code, "").into_http::<Body>());

        call(method.layer(lock(&cluster.redlock(), ACCOUNT))).await;

        let is_timeout = matches!(code, Code::Cancelled | Code::DeadlineExceeded);
        let kept: &[_] = if is_timeout { &[ACCOUNT] } else { &[] };
        assert_kept(&cluster, kept, code as usize).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_elapsed_error_of_tower_or_tokio_keeps_the_key() {
    let cluster = Cluster::new(1);
    let redlock = cluster.redlock();
    let errors = || HandleErrorLayer::new(as_500);
    let of_tower = || tower::timeout::TimeoutLayer::new(SECOND);
    let of_tokio = layer_fn(|_| {
        service_fn(async |_: Request| Ok::<Response, BoxError>(timeout(SECOND, pending()).await?))
    });
    let routes = [
        hangs().layer((errors(), lock(&redlock, ACCOUNT), of_tower())),
        hangs().layer((errors(), lock(&redlock, ACCOUNT), of_tokio)),
        hangs_with_argument().layer((errors(), once(&redlock), of_tower())),
    ];

    for (case, route) in routes.into_iter().enumerate() {
        assert_eq!(call(route).await.status(), 500, "{case}");

        assert_kept(&cluster, &[ACCOUNT], case).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_timeout_keeps_the_keys_of_outer_layers_that_never_see_its_response() {
    let cluster = Cluster::new(1);
    let redlock = cluster.redlock();
    let outer = || lock(&redlock, "outer");
    let inner = || lock(&redlock, "inner");
    let hides_status = map_response(async |_: Response| StatusCode::INTERNAL_SERVER_ERROR);

    let route: MethodRouter = hangs().layer((inner(), answers_after(1, 504)));
    call(route.layer((outer(), hides_status))).await;
    assert_kept(&cluster, &["outer", "inner"], 0).await;

    call(hangs().layer((outer(), answers_after(1, 504), inner(), answers_after(2, 504)))).await;
    sleep(SECOND).await;
    assert_kept(&cluster, &["outer", "inner"], 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_timeout_after_a_disconnect_keeps_the_key() {
    let cluster = Cluster::new(1);
    let route = hangs().layer((lock(&cluster.redlock(), ACCOUNT), answers_after(2, 504)));

    timeout(SECOND, call(route)).await.unwrap_err();
    sleep(SECOND).await;

    assert_kept(&cluster, &[ACCOUNT], 0).await;
}

#[tokio::test(start_paused = true)]
async fn cancel_another_error_and_a_timeout_that_answers_500_free_the_key_at_once() {
    let cluster = Cluster::new(1);
    let account = || lock(&cluster.redlock(), ACCOUNT);
    let overloaded =
        layer_fn(|_| service_fn(async |_: Request| Err::<Response, BoxError>("overload".into())));
    let routes = [
        hangs().layer((account().on_disconnect(Disconnect::Cancel), answers_after(1, 408))),
        hangs().layer((HandleErrorLayer::new(as_500), account(), overloaded)),
        hangs().layer((account(), answers_after(1, 500))),
    ];

    for (case, route) in routes.into_iter().enumerate() {
        call(route).await;

        assert_kept(&cluster, &[], case).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_retry_of_a_payment_that_has_timed_out_gets_its_409_at_once() {
    let redlock = Redlock::in_memory();
    let route = hangs_with_argument().layer((once(&redlock), answers_after(1, 504)));

    assert_eq!(call(route.clone()).await.status(), 504);

    let retry = problem(call(route).await).await;
    assert_eq!(retry["type"], "https://docs.rs/tower-redlock/#outcome-unknown");
}

#[tokio::test(start_paused = true)]
async fn the_408_for_a_slow_request_body_frees_the_key_at_once() {
    let redlock = Redlock::in_memory();
    let route = hangs().layer((lock(&redlock, ACCOUNT), ReadBodyLayer::new(100, SECOND)));
    let silent = Body::from_stream(stream::pending::<io::Result<Bytes>>());

    let response = app(route).oneshot(Request::post("/7").body(silent).unwrap()).await.unwrap();

    assert_eq!(response.status(), 408);
    assert!(!is_held(&redlock, ACCOUNT).await);
}

#[tokio::test(start_paused = true)]
async fn a_replayed_504_frees_the_key_at_once() {
    let redlock = Redlock::in_memory();
    let stores_failures = once(&redlock).safe_to_repeat();
    let route = hangs().layer((lock(&redlock, ACCOUNT), stores_failures, answers_after(1, 504)));
    call(route.clone()).await;
    sleep(TTL + MOMENT).await;

    let replay = call(route).await;

    assert_eq!(replay.status(), 504);
    assert!(replay.headers().contains_key(REPLAYED));
    assert!(!is_held(&redlock, ACCOUNT).await);
}

#[tokio::test(start_paused = true)]
async fn a_timeout_status_from_leave_unfinished_or_discard_frees_the_key_at_once() {
    let cluster = Cluster::new(1);
    let redlock = cluster.redlock();
    let answers: [fn(PendingRecord) -> Response; 3] = [
        |record| record.leave_unfinished(StatusCode::GATEWAY_TIMEOUT.into_response()),
        |record| record.discard(StatusCode::GATEWAY_TIMEOUT.into_response()),
        |record| {
            let marked = record.leave_unfinished(Status::deadline_exceeded("").into_http::<()>());
            Status::from_header_map(marked.headers()).unwrap().into_http()
        },
    ];

    for answer in answers {
        let pay = || post(async move |record, _: Locked<Path<AccountId>>| answer(record));
        let routes = [
            pay().layer(once(&redlock)),
            pay().layer((once(&redlock), scope_only(&redlock))),
            pay().layer((scope_only(&redlock), once(&redlock))),
            pay().layer((lock(&redlock, "outer"), once(&redlock), scope_only(&redlock))),
        ];

        for (case, route) in routes.into_iter().enumerate() {
            call(route).await;

            assert_kept(&cluster, &[], case).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_response_of_leave_unfinished_that_is_never_returned_does_not_free_the_key() {
    let cluster = Cluster::new(1);
    let pay = post(async |record: PendingRecord, _: Locked<Path<AccountId>>| {
        let unknown = record.leave_unfinished(StatusCode::GATEWAY_TIMEOUT.into_response());
        pending::<Option<Response>>().await.unwrap_or(unknown)
    });

    call(pay.layer((once(&cluster.redlock()), answers_after(1, 504)))).await;

    assert_kept(&cluster, &[ACCOUNT], 0).await;
}

#[tokio::test(start_paused = true)]
async fn after_a_timeout_between_two_layers_the_handler_finishes_and_frees_its_keys() {
    for policy in [Disconnect::Finish, Disconnect::Detach] {
        let cluster = Cluster::new(1);
        let redlock = cluster.redlock();
        let gate = Gate::default();
        let inner = lock(&redlock, "inner").on_disconnect(policy);
        let layers = (lock(&redlock, "outer"), answers_after(1, 504), inner);

        assert_eq!(call(post(gate.handler()).layer(layers)).await.status(), 504);
        assert_eq!(cluster.server(0).holders().len(), 2, "{policy:?}");
        gate.open();

        assert_kept(&cluster, &[], 0).await;
        assert_eq!(gate.finished(), 1, "{policy:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_layer_warns_only_if_it_keeps_a_key() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let redlock = Redlock::in_memory();

    for (layer, warnings) in [(scope_only(&redlock), 0), (lock(&redlock, ACCOUNT), 1)] {
        call(hangs().layer((layer, answers_after(1, 504)))).await;

        assert_eq!(log.lines("a timeout inside of the lock layer").len(), warnings);
    }
}
