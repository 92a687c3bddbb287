//! Whether the response of a request is stored, its attempt is kept, or its attempt is removed.

use std::convert::Infallible;
use std::time::Duration;

use crate::policy::Policy::{Refuse, RerunAtOnce, SafeToRepeat};
use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use futures_util::stream::Empty;
use http::{HeaderMap, HeaderName, StatusCode};
use http_body_util::{BodyExt, Full};
use redlock_core::Redlock;
use redlock_tests::{HANG, Log, own_process};
use tokio::net::TcpListener;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Server};
use tonic::{Code, Status};
use tonic_health::pb::health_client::HealthClient;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tower_redlock::LockScope;
use tower_redlock::idempotency::{IdempotencyLayer, PendingRecord};
use tracing::Level;

use self::Fate::{Kept, Removed, Stored};
use crate::policy::{Policy, WithPolicy};
use crate::{Store, is_replayed, keyed, send};

const SUCCESSES: [&str; 3] = ["201", "grpc 0", "trailer 0"];
const REFUSALS: [&str; 7] = ["303", "401", "402", "422", "429", "grpc 9", "trailer 9"];
const FAILURES: [&str; 6] = ["500", "503", "408", "grpc 4", "grpc 14", "trailer 13"];

type Layer = IdempotencyLayer;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fate {
    Stored,
    Kept,
    Removed,
}

fn response(answer: &str) -> Response {
    let grpc = ("content-type", "application/grpc");
    match answer.split_once(' ') {
        None => answer.parse::<StatusCode>().unwrap().into_response(),
        Some(("grpc", code)) => [grpc, ("grpc-status", code)].into_response(),
        Some((_, code)) => {
            let status = (HeaderName::from_static("grpc-status"), code.parse().unwrap());
            let trailers = async { Some(Ok::<_, Infallible>(HeaderMap::from_iter([status]))) };
            ([grpc], Body::new(Full::new(Bytes::from("x")).with_trailers(trailers))).into_response()
        }
    }
}

fn header<'h>(headers: &'h HeaderMap, name: &str) -> &'h str {
    headers[name].to_str().unwrap()
}

/// Takes the steps in the `steps` header, and gives the answer in the `answer` header.
async fn handler(record: PendingRecord, scope: LockScope, headers: HeaderMap) -> Response {
    let mut response = response(header(&headers, "answer"));
    let mut work = None;
    for step in header(&headers, "steps").split_whitespace() {
        match step {
            "ask" => _ = record.unfinished_since(),
            "begin" => work = Some(record.begin_work()),
            "finish" => response = work.take().unwrap().finish(response),
            "discard" => response = record.discard(response),
            "leave" => response = record.leave_unfinished(response),
            "lock" => response = scope.lock("busy").await.map(drop).into_response(),
            "other" => scope.lock("free").await.map(drop).unwrap(),
            "ensure" => drop(scope.ensure(Duration::from_hours(1)).unwrap_err()),
            "check" => scope.ensure(Duration::ZERO).unwrap(),
            "commit" => {}
            _ => panic!("no step `{step}`"),
        }
    }
    response
}

/// Fails before the handler for the step `argument`, and after it for the step `commit`.
async fn middleware(request: Request, next: Next) -> Response {
    let steps = header(request.headers(), "steps");
    if steps == "argument" {
        return response(header(request.headers(), "answer"));
    }
    let commit_fails = steps.ends_with("commit");
    let handled = next.run(request).await;
    if commit_fails { response("500") } else { handled }
}

fn routes() -> Router {
    let routes = Router::new().route("/", post(handler)).route("/other", post(handler));
    routes.route_layer(from_fn(middleware))
}

async fn call(app: &Router, steps: &str, answer: &str) -> Response {
    send(app, keyed("1").header("steps", steps).header("answer", answer), "").await
}

async fn unfinished(layer: &Layer) -> usize {
    layer.detached().finished().await;
    layer.recovery().unfinished(9).await.unwrap().len()
}

fn layer(policy: Policy) -> Layer {
    crate::once(&Store::default()).shared_between_callers().with_policy(policy)
}

#[derive(Clone, Copy, Debug)]
struct Case {
    policy: Policy,
    /// An earlier attempt is unfinished.
    is_retry: bool,
    /// `record_if` excludes each response.
    excludes: bool,
    /// The handler is below `nest_service`, where a 404 may be that of a router.
    is_nested: bool,
}

const fn first(policy: Policy) -> Case {
    Case { policy, is_retry: false, excludes: false, is_nested: false }
}

const RETRY: Case = Case { is_retry: true, ..first(RerunAtOnce) };

impl Case {
    fn excluding(self) -> Self {
        Self { excludes: true, ..self }
    }

    async fn fate(self, steps: &str, answer: &str) -> Fate {
        let redlock = Redlock::in_memory();
        let _busy = redlock.lock("busy").await.unwrap();
        let store = Store::default();
        let layer = IdempotencyLayer::new(redlock, store.clone()).shared_between_callers();
        let app = |layer: Layer| {
            if self.is_nested {
                Router::new().fallback_service(routes()).layer(layer)
            } else {
                routes().layer(layer)
            }
        };
        let passing = layer.clone().with_policy(RerunAtOnce);
        if self.is_retry {
            call(&app(passing.clone()), "leave", "504").await;
            assert_eq!(unfinished(&layer).await, 1);
        }
        let tested = layer.clone().with_policy(self.policy).record_if(move |_| !self.excludes);
        call(&app(tested), steps, answer).await;
        if unfinished(&layer).await == 1 {
            return Kept;
        }
        if is_replayed(&call(&app(passing), "", "200").await) { Stored } else { Removed }
    }

    async fn check(self, steps: &[&str], answers: &[&str], expected: Fate) {
        for (steps, answer) in
            steps.iter().flat_map(|steps| answers.iter().map(move |a| (steps, a)))
        {
            assert_eq!(self.fate(steps, answer).await, expected, "{self:?}: {steps:?} {answer}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_attempt_that_did_nothing_is_removed_but_an_earlier_one_is_kept() {
    let steps = ["discard", "begin discard", "begin discard finish", "lock"];
    for policy in [Refuse, RerunAtOnce, SafeToRepeat] {
        first(policy).check(&steps, &["201", "402", "503"], Removed).await;
    }
    RETRY.check(&steps, &["201", "402", "503"], Kept).await;
}

#[tokio::test(start_paused = true)]
async fn work_that_the_handler_has_not_finished_is_kept() {
    let steps = ["leave", "begin", "begin lock", "begin finish lock", "begin leave finish"];
    for case in [first(Refuse), first(RerunAtOnce), RETRY] {
        for case in [case, case.excluding()] {
            case.check(&steps, &["201", "402", "503"], Kept).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_later_lock_that_is_refused_is_no_decision_of_the_handler() {
    for case in [first(Refuse), first(RerunAtOnce), RETRY] {
        for case in [case, case.excluding()] {
            case.check(&["other begin finish lock"], &["201"], Kept).await;
        }
    }
    RETRY.check(&["other lock", "ask other lock"], &["201"], Kept).await;
    first(RerunAtOnce).check(&["other lock"], &["201"], Stored).await;
}

/// Released programs let a client try another card in this way.
#[tokio::test(start_paused = true)]
async fn a_first_decline_that_record_if_excludes_frees_its_key() {
    for policy in [Refuse, RerunAtOnce] {
        first(policy).excluding().check(&["begin finish"], &REFUSALS[..6], Removed).await;
    }
}

/// Released programs answer in this way on purpose, and no retry could finish their request.
#[tokio::test(start_paused = true)]
async fn a_first_failure_after_finish_is_stored_if_retries_are_refused() {
    first(Refuse).check(&["begin finish", "begin finish commit"], &FAILURES, Stored).await;
}

#[tokio::test(start_paused = true)]
async fn an_excluded_response_removes_an_attempt_without_work() {
    for policy in [Refuse, RerunAtOnce] {
        let steps = ["", "ask", "argument"];
        first(policy).excluding().check(&steps, &["201", "402", "503"], Removed).await;
    }
}

#[tokio::test(start_paused = true)]
async fn record_if_does_not_erase_begun_work() {
    for case in [first(Refuse), first(RerunAtOnce), RETRY].map(Case::excluding) {
        case.check(&["begin finish"], &["201", "500", "408", "grpc 0", "grpc 14"], Kept).await;
        case.check(&["begin finish commit"], &["201", "402"], Kept).await;
    }
    RETRY.excluding().check(&["", "ask", "argument", "begin finish"], &["402"], Kept).await;
}

#[tokio::test(start_paused = true)]
async fn a_401_and_a_404_are_stored_like_each_other_refusal() {
    let steps = ["", "argument", "begin finish"];
    for policy in [Refuse, RerunAtOnce, SafeToRepeat] {
        first(policy).check(&steps, &["401"], Stored).await;
        Case { is_nested: true, ..first(policy) }.check(&steps, &["404"], Stored).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_success_is_stored() {
    for case in [first(Refuse), first(RerunAtOnce), first(SafeToRepeat), RETRY] {
        case.check(&["", "ask", "argument", "begin finish"], &SUCCESSES, Stored).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_that_the_handler_has_decided_on_is_stored() {
    for case in [first(Refuse), first(RerunAtOnce), first(SafeToRepeat), RETRY] {
        case.check(&["begin finish", "ask begin finish"], &REFUSALS, Stored).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_without_begin_work_is_stored() {
    for policy in [Refuse, RerunAtOnce, SafeToRepeat] {
        first(policy).check(&["", "ask", "argument", "ask check"], &REFUSALS, Stored).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_failure_without_begin_work_is_kept() {
    for policy in [Refuse, RerunAtOnce] {
        first(policy).check(&["", "ask", "argument", "ensure"], &FAILURES, Kept).await;
        first(policy).check(&["commit", "ask commit"], &["201", "402"], Kept).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_failure_is_stored_by_a_layer_that_has_no_attempt_to_keep() {
    first(SafeToRepeat).check(&["", "ask", "argument", "ask ensure"], &FAILURES, Stored).await;
}

#[tokio::test(start_paused = true)]
async fn each_error_after_a_failed_ensure_is_kept_like_a_failure() {
    let errors = &REFUSALS[1..];
    for policy in [Refuse, RerunAtOnce] {
        first(policy).check(&["ensure", "ensure check", "ask ensure"], errors, Kept).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_ensure_does_not_overrule_the_handler_or_record_if() {
    first(Refuse).check(&["ensure"], &["201", "303", "grpc 0", "trailer 0"], Stored).await;
    first(Refuse).check(&["ensure begin finish"], &["402", "500"], Stored).await;
    first(Refuse).check(&["ensure discard"], &["402", "500"], Removed).await;
    first(Refuse).excluding().check(&["ensure"], &["402", "500"], Removed).await;
}

#[tokio::test(start_paused = true)]
async fn a_refusal_without_finish_does_not_end_an_interrupted_request() {
    RETRY.check(&["argument", "", "ask"], &REFUSALS, Kept).await;
}

#[tokio::test(start_paused = true)]
async fn a_failure_in_a_retry_does_not_end_the_request() {
    RETRY.check(&["argument", "", "ask", "begin finish"], &FAILURES, Kept).await;
}

#[tokio::test(start_paused = true)]
async fn a_failure_after_finish_does_not_end_a_request_that_a_retry_can_finish() {
    first(RerunAtOnce).check(&["begin finish"], &FAILURES, Kept).await;
    first(RerunAtOnce).check(&["begin finish commit"], &["201"], Kept).await;
}

#[tokio::test(start_paused = true)]
async fn a_layer_that_reruns_requests_stores_each_finished_response() {
    for case in [first(SafeToRepeat), Case { policy: SafeToRepeat, ..RETRY }] {
        case.check(&["argument", "begin finish", "begin finish commit"], &FAILURES, Stored).await;
    }
    first(SafeToRepeat).excluding().check(&["begin finish"], &["201", "402", "500"], Removed).await;
}

/// Two layers with separate ids.
fn nested(outer: Layer) -> (Router, Layer, Layer) {
    let outer = outer.service("outer");
    let inner = layer(RerunAtOnce);
    (routes().route_layer(inner.clone()).route_layer(outer.clone()), outer, inner)
}

#[tokio::test(start_paused = true)]
async fn an_outer_layer_stores_no_unknown_outcome() {
    for (steps, answer) in [("begin", "502"), ("leave", "202"), ("begin finish commit", "201")] {
        for decision in ["201", "402"] {
            let (app, outer, inner) = nested(layer(RerunAtOnce));

            call(&app, steps, answer).await;

            assert_eq!(unfinished(&outer).await, 1, "{steps}");
            assert_eq!(unfinished(&inner).await, 1, "{steps}");
            assert_eq!(call(&app, "begin finish", decision).await.status().as_str(), decision);
            assert_eq!(unfinished(&outer).await, 0, "{steps}");
            assert_eq!(unfinished(&inner).await, 0, "{steps}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_outer_layer_does_not_store_a_failure_that_has_replaced_a_receipt() {
    let outer = layer(RerunAtOnce).service("outer");
    let app = Router::new().route("/", post(handler)).route_layer(layer(RerunAtOnce));
    let app = app.route_layer(from_fn(middleware)).route_layer(outer.clone());
    assert_eq!(call(&app, "begin finish commit", "201").await.status(), 500);
    assert_eq!(unfinished(&outer).await, 1);
    assert_eq!(call(&app, "", "200").await.status(), 201);
}

#[tokio::test(start_paused = true)]
async fn an_outer_layer_lets_the_retry_of_a_discarded_response_through() {
    for answer in ["429", "503"] {
        let (app, ..) = nested(layer(Refuse));
        assert_eq!(call(&app, "begin discard", answer).await.status().as_str(), answer);
        assert_eq!(call(&app, "begin finish", "201").await.status(), 201);
    }
}

#[tokio::test(start_paused = true)]
async fn an_outer_layer_keeps_a_failure_unless_the_inner_one_has_stored_it() {
    for (inner, steps, retried) in [
        (layer(Refuse), "", 409),
        (layer(Refuse).record_if(|_| false), "", 409),
        (layer(Refuse), "begin finish", 500),
    ] {
        let outer = layer(Refuse).service("outer");
        let app = routes().route_layer(inner).route_layer(outer.clone());
        assert_eq!(call(&app, steps, "500").await.status(), 500);
        assert_eq!(unfinished(&outer).await, usize::from(retried == 409));
        assert_eq!(call(&app, "", "200").await.status(), retried);
    }
}

#[tokio::test(start_paused = true)]
async fn an_outer_layer_that_excludes_the_response_lets_retries_reach_the_inner_one() {
    let (app, outer, inner) = nested(layer(Refuse).record_if(|response| response.status != 502));
    let outermost = layer(RerunAtOnce).service("outermost");
    let app = app.route_layer(outermost.clone());

    assert_eq!(call(&app, "begin", "502").await.status(), 502);

    let listed = [unfinished(&outermost).await, unfinished(&outer).await, unfinished(&inner).await];
    assert_eq!(listed, [1, 0, 1]);
    assert_eq!(call(&app, "begin finish", "201").await.status(), 201);
}

#[tokio::test(start_paused = true)]
async fn a_response_that_stays_unfinished_by_mistake_is_logged_once_for_each_route_and_cause() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let redlock = Redlock::in_memory();
    let _busy = redlock.lock("busy").await.unwrap();
    let layer = IdempotencyLayer::new(redlock, Store::default()).shared_between_callers();
    let layer = layer.with_policy(RerunAtOnce).record_if(|response| response.status != 202);
    let app = routes().route_layer(layer.clone());

    let rerun = routes().route_layer(self::layer(SafeToRepeat));
    for (app, path, steps, answer, warning) in [
        (&app, "/", "begin finish", "201", None),
        (&app, "/", "begin finish", "402", None),
        (&app, "/", "begin", "502", None),
        (&app, "/", "begin", "grpc 14", None),
        (&app, "/", "begin lock", "201", None),
        (&app, "/", "begin leave", "201", None),
        (&app, "/", "begin leave finish", "502", None),
        (&app, "/", "begin discard finish", "502", None),
        (&app, "/", "begin", "201", Some("`WorkGuard::finish`")),
        (&app, "/", "begin", "200", None),
        (&app, "/other", "begin", "201", Some("route=\"/other\"")),
        (&rerun, "/", "begin", "201", Some("`WorkGuard::finish`")),
        (&app, "/", "begin finish commit", "201", Some("a server error")),
        (&app, "/", "begin finish", "202", Some("`record_if`")),
        (&app, "/", "begin finish lock", "201", Some("a lock was refused")),
    ] {
        let earlier = log.text().len();
        for _ in 0..2 {
            let request = keyed(&fastrand::u64(..).to_string()).uri(path);
            send(app, request.header("steps", steps).header("answer", answer), "").await;
        }
        let logged = log.text().split_off(earlier);
        assert_eq!(logged.lines().count(), usize::from(warning.is_some()), "{steps}: {logged}");
        assert!(logged.contains(warning.unwrap_or_default()), "{steps}: {logged}");
    }
}

#[tokio::test(start_paused = true)]
async fn each_failure_that_is_stored_is_logged_with_its_id() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let fails = async |record: PendingRecord| (StatusCode::BAD_GATEWAY, record.id().to_string());
    let finishes = post(move |record: PendingRecord| async move {
        let work = record.begin_work();
        work.finish(fails(record).await)
    });

    for (policy, route) in [(Refuse, finishes), (SafeToRepeat, post(fails))] {
        let earlier = log.text().len();
        let app = Router::new().route("/", route).route_layer(layer(policy));

        for key in ["a", "b", "a"] {
            let id = crate::support::text(send(&app, keyed(key), "").await).await;
            let logged = log.text().split_off(earlier);
            assert_eq!(logged.matches(&id).count(), 1, "{policy:?}: {logged}");
        }
        assert_eq!(log.text().split_off(earlier).lines().count(), 2, "{}", log.text());
    }
}

/// Charges once, and loses the answer of the provider. The metadata `fails` stands for an argument
/// that fails.
#[derive(Debug)]
struct Payments;

#[tonic::async_trait]
impl Health for Payments {
    async fn check(
        &self,
        request: tonic::Request<HealthCheckRequest>,
    ) -> Result<tonic::Response<HealthCheckResponse>, Status> {
        if let Some(code) = request.metadata().get("fails") {
            return Err(Status::new(Code::from_bytes(code.as_bytes()), "before the handler"));
        }
        let record: &PendingRecord = request.extensions().get().unwrap();
        let work = record.begin_work();
        record.unfinished_since().ok_or_else(|| Status::deadline_exceeded("no answer"))?;
        work.finish(Ok(tonic::Response::new(HealthCheckResponse::default())))
    }

    type WatchStream = Empty<Result<HealthCheckResponse, Status>>;

    async fn watch(
        &self,
        _: tonic::Request<HealthCheckRequest>,
    ) -> Result<tonic::Response<Self::WatchStream>, Status> {
        Err(Status::unimplemented(""))
    }
}

#[tokio::test]
async fn an_error_of_tonic_in_a_retry_does_not_hide_the_payment() {
    let layer = layer(RerunAtOnce).lock(|lock| Ok(lock.wait(HANG))).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let channel = Channel::from_shared(format!("http://{}", listener.local_addr().unwrap()));
    let server = Server::builder().layer(layer).add_service(HealthServer::new(Payments));
    tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
    let client = HealthClient::new(channel.unwrap().connect().await.unwrap());
    let pay = async |fails: Option<Code>| {
        let mut request = tonic::Request::new(HealthCheckRequest::default());
        request.metadata_mut().insert("idempotency-key", 1.into());
        if let Some(code) = fails {
            request.metadata_mut().insert("fails", i32::from(code).into());
        }
        client.clone().check(request).await.map_or_else(|status| status.code(), |_| Code::Ok)
    };

    assert_eq!(pay(None).await, Code::DeadlineExceeded);
    for code in [Code::Unavailable, Code::Internal, Code::ResourceExhausted] {
        assert_eq!(pay(Some(code)).await, code);
    }
    assert_eq!([pay(None).await, pay(Some(Code::Internal)).await], [Code::Ok; 2]);
}
