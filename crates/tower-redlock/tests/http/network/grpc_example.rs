//! The example for tonic, whose lines the guide prints, over real connections.
#![cfg(unix)]

#[allow(dead_code, reason = "`main` has a fixed port, so the tests call `run`")]
#[path = "../../../examples/tonic.rs"]
mod example;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use http::StatusCode;
use http::uri::PathAndQuery;
use http_body_util::{BodyExt, Full};
use prost::Message;
use redlock_core::{Config, Redlock};
use redlock_tests::{HANG, LONG_TTL, assert_printed, own_process};
use rustix::process::{Signal, getpid, kill_process};
use tokio::task::JoinHandle;
use tokio::time::{self, timeout};
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::transport::server::TcpIncoming;
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_prost::ProstCodec;
use tower::ServiceExt;
use tower_redlock::idempotency::{LockedAttempt, PendingRecord};
use tower_redlock::records::{MemoryRecords, RecordId};
use tower_redlock::{IdempotencyLayer, RedlockLayer, stop_signal};

use self::example::proto::{Order, OrderId, OrderStream, Orders, Receipt};
use self::example::{Database, Shop, Streams};
use crate::support::Gate;

const GET: &str = "/shop.Orders/Get";
const ADD_ITEM: &str = "/shop.Orders/AddItem";
const PAY: &str = "/shop.Orders/Pay";
const WATCH: &str = "/shop.Orders/Watch";
const PACK: &str = "/shop.Orders/Pack";

type Metadata<'a> = &'a [(&'static str, &'a str)];

const TOKEN: (&str, &str) = ("authorization", "Bearer demo");
const EXPIRED_TOKEN: (&str, &str) = ("authorization", "Bearer expired");
const KEY: (&str, &str) = ("idempotency-key", "first");
const OTHER_KEY: (&str, &str) = ("idempotency-key", "second");

/// A handler whose items and payments wait at a gate while they still have their locks.
struct GatedShop<S>(S, Gate);

#[tonic::async_trait]
impl<S: Orders> Orders for GatedShop<S> {
    async fn get(&self, request: Request<OrderId>) -> Result<Response<Order>, Status> {
        self.0.get(request).await
    }

    async fn add_item(&self, request: Request<OrderId>) -> Result<Response<Order>, Status> {
        let order = self.0.add_item(request).await?;
        self.1.pass().await;
        Ok(order)
    }

    async fn pay(&self, request: Request<OrderId>) -> Result<Response<Receipt>, Status> {
        let receipt = self.0.pay(request).await?;
        self.1.pass().await;
        Ok(receipt)
    }

    async fn watch(&self, request: Request<OrderId>) -> Result<Response<OrderStream>, Status> {
        self.0.watch(request).await
    }

    async fn pack(&self, request: Request<OrderId>) -> Result<Response<OrderStream>, Status> {
        self.0.pack(request).await
    }
}

type Layers = (IdempotencyLayer, RedlockLayer);

/// A change to the layers of the example.
type Variant = fn(Layers) -> Layers;

const EXAMPLE: Variant = |layers| layers;
const SHARED: Variant = |(once, lock)| (once.shared_between_callers(), lock);
const WITHOUT_WAIT: Variant = |(once, lock)| (once, lock.wait(Duration::ZERO));

struct Instance {
    address: SocketAddr,
    redlock: Redlock,
    database: Database,
    once: IdempotencyLayer,
    gate: Gate,
    running: JoinHandle<()>,
}

impl Instance {
    fn start(variant: Variant) -> Self {
        Self::with_shop(variant, |shop| shop)
    }

    /// Starts a server, which takes over the signals of the process.
    fn with_shop<S: Orders>(variant: Variant, replace: impl FnOnce(Shop) -> S) -> Self {
        let config = Config::memory().max_ttl(LONG_TTL).ttl(LONG_TTL);
        let redlock = Redlock::new(config.build().unwrap());
        let layers = variant(example::layers(&redlock, MemoryRecords::new()).unwrap());
        let once = layers.0.clone();
        let streams = Streams::default();
        let database = Database::default();
        let shop = Shop {
            redlock: redlock.clone(),
            streams: streams.clone(),
            database: database.clone(),
            stream_wait: Duration::ZERO,
            work_time: Duration::ZERO,
        };
        let gate = Gate::default();
        let shop = GatedShop(replace(shop), gate.clone());

        let incoming = TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = incoming.local_addr().unwrap();
        let run = example::run(incoming, shop, layers, streams, redlock.clone());
        let running = tokio::spawn(async move { run.await.unwrap() });
        Self { address, redlock, database, once, gate, running }
    }

    fn channel(&self) -> Channel {
        Channel::from_shared(format!("http://{}", self.address)).unwrap().connect_lazy()
    }

    /// Calls `method` on a new connection.
    fn call<M: Message + 'static, R: Message + Default + 'static>(
        &self,
        method: &'static str,
        message: M,
        metadata: Metadata<'_>,
    ) -> impl Future<Output = Result<Response<R>, Status>> + use<M, R> {
        let mut client = Grpc::new(self.channel());
        let request = request(message, metadata);
        async move {
            client.ready().await.unwrap();
            let path = PathAndQuery::from_static(method);
            let call = client.unary(request, path, ProstCodec::default());
            timeout(HANG, call).await.expect("an answer")
        }
    }

    fn pay(
        &self,
        id: u64,
        metadata: Metadata<'_>,
    ) -> impl Future<Output = Result<Response<Receipt>, Status>> + use<> {
        self.call(PAY, OrderId { id }, metadata)
    }

    /// Calls a method that answers with order 7.
    async fn order(&self, method: &'static str, metadata: Metadata<'_>) -> Result<Order, Status> {
        self.call(method, OrderId { id: 7 }, metadata).await.map(Response::into_inner)
    }

    /// Opens a stream of order 7 on a new connection.
    async fn stream(
        &self,
        method: &'static str,
        metadata: Metadata<'_>,
    ) -> Result<Streaming<Order>, Status> {
        let mut client = Grpc::new(self.channel());
        client.ready().await.unwrap();
        let request = request(OrderId { id: 7 }, metadata);
        let path = PathAndQuery::from_static(method);
        let call = client.server_streaming(request, path, ProstCodec::default());
        timeout(HANG, call).await.expect("an answer").map(Response::into_inner)
    }

    /// Waits until nobody holds the lock of order 7.
    async fn unlocked(&self) {
        self.redlock.lock("order:7").wait(HANG).await.unwrap().release().await;
    }

    /// Returns the record id of the only interrupted call.
    async fn interrupted_id(&self) -> RecordId {
        let (id, _) = self.once.recovery().unfinished(1).await.unwrap()[0];
        id
    }

    /// Locks the only interrupted call.
    async fn interrupted(&self) -> LockedAttempt {
        let id = self.interrupted_id().await;
        self.once.recovery().lock(&id).await.unwrap().unwrap()
    }

    /// Sends the stop signal, and asserts that the server still works under the lock of order 7.
    async fn assert_stop_waits(&self) {
        terminate().await;
        time::pause();
        // Virtual time passes in small steps, between which the runtime polls sockets.
        for _ in 0..1_000 {
            time::sleep(Duration::from_millis(1)).await;
        }
        assert!(!self.running.is_finished(), "the work is still running");
        assert!(self.redlock.inspect("order:7").await.unwrap().held);
        time::resume();
    }
}

fn request<M>(message: M, metadata: Metadata<'_>) -> Request<M> {
    let mut request = Request::new(message);
    for (name, value) in metadata {
        request.metadata_mut().insert(*name, value.parse().unwrap());
    }
    request
}

fn problem(status: &Status) -> Option<&str> {
    Some(status.metadata().get("problem-type")?.to_str().unwrap())
}

/// Reads a stream to its end, and returns the number of packed items in each message.
async fn packed(stream: Streaming<Order>) -> Result<Vec<u64>, Status> {
    let counts = stream.map_ok(|order| order.packed).try_collect();
    timeout(HANG, counts).await.expect("the stream ends")
}

/// Sends SIGTERM to this process, and waits until it has arrived.
async fn terminate() {
    let arrived = stop_signal().unwrap();
    kill_process(getpid(), Signal::TERM).unwrap();
    timeout(HANG, arrived).await.expect("the signal arrives");
}

#[test]
fn the_docs_print_the_code_of_the_example() {
    let guide = include_str!("../../../../../docs/integrate/grpc.md");
    let part = |start: &str, end: &str| {
        let example = include_str!("../../../examples/tonic.rs");
        let rest = &example[example.find(start).unwrap()..];
        rest.split_once(end).unwrap().0
    };

    assert_printed(guide, part("let once =", "Ok((once"));
    assert_printed(guide, part("let orders = once", "Ok(())"));
    assert_printed(guide, include_str!("grpc_example.rs"));
}

#[tokio::test]
async fn a_health_probe_needs_no_metadata() {
    own_process!();
    let instance = Instance::start(EXAMPLE);
    let mut client = HealthClient::new(instance.channel());

    let probe = client.check(HealthCheckRequest::default()).await.unwrap();

    assert_eq!(probe.get_ref().status(), ServingStatus::Serving);
}

#[tokio::test]
async fn a_running_call_excludes_only_the_calls_for_its_order() {
    own_process!();
    let instance = Instance::start(WITHOUT_WAIT);
    let first = tokio::spawn(instance.pay(7, &[TOKEN, KEY]));
    instance.gate.entered().await;

    let second = instance.pay(7, &[TOKEN, OTHER_KEY]).await;
    let other_order = tokio::spawn(instance.pay(8, &[TOKEN, ("idempotency-key", "third")]));
    instance.gate.entered().await;
    instance.gate.open();

    let second = second.unwrap_err();
    assert_eq!(second.code(), Code::Aborted);
    assert_eq!(problem(&second), Some("locked"));
    assert_eq!(first.await.unwrap().unwrap().get_ref().text, "alice has paid order 7");
    assert_eq!(other_order.await.unwrap().unwrap().get_ref().text, "alice has paid order 8");

    instance.unlocked().await;
    let retry = instance.pay(7, &[TOKEN, OTHER_KEY]).await;
    assert_eq!(retry.unwrap_err().code(), Code::AlreadyExists, "the refusal is not stored");
    assert_eq!(instance.gate.finished(), 2);
}

#[tokio::test]
async fn a_call_without_a_valid_token_is_refused_before_the_layer() {
    own_process!();
    let instance = Instance::start(EXAMPLE);
    let _held = instance.redlock.lock("order:7").await.unwrap();

    for metadata in [&[][..], &[EXPIRED_TOKEN]] {
        let refused = instance.pay(7, metadata).await.unwrap_err();
        assert_eq!(refused.code(), Code::Unauthenticated);
    }
}

#[tokio::test]
async fn a_stop_waits_for_a_call_that_has_outlasted_its_deadline() {
    own_process!();
    // The deadline leaves a payment half of the example's `finish_within`.
    let deadline = ("grpc-timeout", "30S");
    for (method, metadata) in [(PAY, &[TOKEN, deadline, KEY][..]), (ADD_ITEM, &[TOKEN, deadline])] {
        let instance = Instance::start(EXAMPLE);
        let call = tokio::spawn(instance.call::<_, ()>(method, OrderId { id: 7 }, metadata));
        instance.gate.entered().await;
        time::pause();
        assert_eq!(call.await.unwrap().unwrap_err().code(), Code::Cancelled);
        time::resume();

        instance.assert_stop_waits().await;

        instance.gate.open();
        timeout(HANG, instance.running).await.expect("the server ends").unwrap();
        assert_eq!(instance.gate.finished(), 1);
        assert!(instance.redlock.lock("order:7").await.unwrap_err().is_closed());
    }
}

#[tokio::test]
async fn a_stop_ends_an_open_health_watch() {
    own_process!();
    let instance = Instance::start(EXAMPLE);
    let mut client = HealthClient::new(instance.channel());
    let mut watch = client.watch(HealthCheckRequest::default()).await.unwrap().into_inner();
    assert_eq!(watch.message().await.unwrap().unwrap().status(), ServingStatus::Serving);

    terminate().await;

    timeout(HANG, instance.running).await.expect("the server ends").unwrap();
    assert_eq!(watch.message().await.unwrap(), None);
}

#[tokio::test]
async fn a_retry_with_a_fresh_token_is_handled() {
    own_process!();
    for variant in [SHARED, EXAMPLE] {
        let instance = Instance::start(variant);
        instance.gate.open();

        let first = instance.pay(7, &[EXPIRED_TOKEN, KEY]).await;
        let retry = instance.pay(7, &[TOKEN, KEY]).await;

        assert_eq!(first.unwrap_err().code(), Code::Unauthenticated);
        assert_eq!(retry.unwrap().get_ref().text, "alice has paid order 7");
    }
}

#[tokio::test]
async fn only_a_retry_with_a_valid_token_gets_the_stored_receipt() {
    own_process!();
    for variant in [SHARED, EXAMPLE] {
        let instance = Instance::start(variant);
        instance.gate.open();
        let first = instance.pay(7, &[TOKEN, KEY]).await.unwrap();

        let anonymous = instance.pay(7, &[KEY]).await;
        let expired = instance.pay(7, &[EXPIRED_TOKEN, KEY]).await;
        let retry = instance.pay(7, &[TOKEN, KEY]).await.unwrap();

        assert_eq!(anonymous.unwrap_err().code(), Code::Unauthenticated);
        assert_eq!(expired.unwrap_err().code(), Code::Unauthenticated);
        assert_eq!(retry.get_ref().text, first.get_ref().text);
        assert_eq!(instance.gate.finished(), 1);
    }
}

#[tokio::test]
async fn the_status_of_an_unknown_method_is_stored() {
    own_process!();
    let instance = Instance::start(EXAMPLE);
    let refund = || instance.call::<_, ()>("/shop.Orders/Refund", OrderId { id: 7 }, &[TOKEN, KEY]);

    refund().await.unwrap_err();
    let retry = refund().await.unwrap_err();

    assert_eq!(retry.code(), Code::Unimplemented);
    assert!(retry.metadata().contains_key("idempotent-replayed"));
}

/// Fails unless it continues an interrupted call.
struct FailingShop {
    begins_work: bool,
}

#[tonic::async_trait]
impl Orders for FailingShop {
    async fn pay(&self, request: Request<OrderId>) -> Result<Response<Receipt>, Status> {
        let record: &PendingRecord = request.extensions().get().unwrap();
        let work = self.begins_work.then(|| record.begin_work());
        if record.unfinished_since().is_none() {
            return Err(Status::unavailable("the provider does not answer"));
        }
        work.unwrap().finish(Ok(Response::new(Receipt::default())))
    }
}

const CONTINUES: Variant = |(once, lock)| (once.rerun_after(Duration::ZERO), lock);

#[tokio::test]
async fn the_failure_of_a_handler_leaves_its_call_unfinished() {
    own_process!();
    let instance = Instance::with_shop(EXAMPLE, |_| FailingShop { begins_work: false });

    instance.pay(7, &[TOKEN, KEY]).await.unwrap_err();
    let retry = instance.pay(7, &[TOKEN, KEY]).await.unwrap_err();

    assert_eq!(retry.code(), Code::Aborted);
    assert_eq!(retry.metadata().get("problem-type").unwrap(), "outcome-unknown");
}

#[tokio::test]
async fn a_retry_finishes_a_call_that_has_failed_after_begin_work() {
    own_process!();
    let instance = Instance::with_shop(CONTINUES, |_| FailingShop { begins_work: true });
    instance.gate.open();

    instance.pay(7, &[TOKEN, KEY]).await.unwrap_err();
    instance.pay(7, &[TOKEN, KEY]).await.unwrap();
    let replay = instance.pay(7, &[TOKEN, KEY]).await.unwrap();

    assert!(replay.metadata().contains_key("idempotent-replayed"));
    assert_eq!(instance.gate.finished(), 1);
}

struct DiscardingShop;

#[tonic::async_trait]
impl Orders for DiscardingShop {
    async fn pay(&self, request: Request<OrderId>) -> Result<Response<Receipt>, Status> {
        let record: &PendingRecord = request.extensions().get().unwrap();
        let response = record.discard(Status::unavailable("no database").into_http::<()>());
        Err(Status::from_header_map(response.headers()).unwrap())
    }
}

#[tokio::test]
async fn a_discarded_status_lets_the_retry_run() {
    own_process!();
    let instance = Instance::with_shop(EXAMPLE, |_| DiscardingShop);

    instance.pay(7, &[TOKEN, KEY]).await.unwrap_err();
    let retry = instance.pay(7, &[TOKEN, KEY]).await.unwrap_err();

    assert_eq!(retry.message(), "no database");
    assert!(!retry.metadata().contains_key("idempotent-replayed"));
}

#[tokio::test]
async fn one_service_reads_locks_streams_and_charges() {
    own_process!();
    let instance = Instance::start(EXAMPLE);
    instance.gate.open();

    instance.order(ADD_ITEM, &[TOKEN]).await.unwrap();
    instance.order(ADD_ITEM, &[TOKEN]).await.unwrap();
    let receipt = instance.pay(7, &[TOKEN, KEY]).await.unwrap();
    let retry = instance.pay(7, &[TOKEN, KEY]).await.unwrap();
    instance.unlocked().await;
    let packing = instance.stream(PACK, &[TOKEN]).await.unwrap();

    assert_eq!(retry.get_ref().text, receipt.get_ref().text);
    assert_eq!(packed(packing).await.unwrap(), [1, 2]);
    let order = instance.order(GET, &[TOKEN]).await.unwrap();
    assert_eq!(order.items, 2);
    assert_eq!(order.packed, 2);
    assert!(order.is_paid);
}

#[tokio::test]
async fn a_payment_without_a_key_is_refused() {
    own_process!();
    let instance = Instance::start(EXAMPLE);
    instance.gate.open();

    let refused = instance.pay(7, &[TOKEN]).await.unwrap_err();

    assert_eq!(refused.code(), Code::InvalidArgument);
    assert!(!instance.order(GET, &[TOKEN]).await.unwrap().is_paid);
}

#[tokio::test]
async fn a_read_with_a_key_gets_its_first_answer_again() {
    own_process!();
    let instance = Instance::start(EXAMPLE);
    instance.gate.open();

    instance.order(GET, &[TOKEN, KEY]).await.unwrap();
    instance.order(ADD_ITEM, &[TOKEN]).await.unwrap();

    assert_eq!(instance.order(GET, &[TOKEN, KEY]).await.unwrap().items, 0);
    assert_eq!(instance.order(GET, &[TOKEN]).await.unwrap().items, 1);
}

#[tokio::test]
async fn a_read_that_hangs_ends_by_its_own_timeout() {
    own_process!();
    let instance = Instance::start(EXAMPLE);
    let _stalled = instance.database.0.lock().await;

    time::pause();
    let read = tokio::spawn(instance.call::<_, Order>(GET, OrderId { id: 7 }, &[TOKEN]));
    // Virtual time passes in small steps, between which the runtime polls sockets.
    while !read.is_finished() {
        time::sleep(Duration::from_millis(10)).await;
    }

    assert_eq!(read.await.unwrap().unwrap_err().message(), "the database does not answer");
}

#[tokio::test]
async fn a_long_stream_with_a_key_is_not_replayed() {
    own_process!();
    let instance = Instance::start(EXAMPLE);
    let mut watch = instance.stream(WATCH, &[TOKEN, KEY]).await.unwrap();
    assert!(watch.message().await.unwrap().is_some());

    let retry = instance.stream(WATCH, &[TOKEN, KEY]).await.unwrap_err();

    assert_eq!(problem(&retry), Some("response-not-stored"));
}

#[tokio::test]
async fn a_stream_that_writes_keeps_its_lock_after_its_client_has_left() {
    own_process!();
    let instance = Instance::start(WITHOUT_WAIT);
    instance.gate.open();
    let mut stalled = instance.database.0.lock().await;
    stalled.insert(7, Order { items: 2, ..Order::default() });

    drop(instance.stream(PACK, &[TOKEN]).await.unwrap());
    let other_stream = instance.stream(PACK, &[TOKEN]).await.unwrap_err();
    let item = instance.order(ADD_ITEM, &[TOKEN]).await.unwrap_err();
    drop(stalled);
    instance.unlocked().await;

    for refused in [other_stream, item] {
        assert_eq!(refused.code(), Code::Aborted);
        assert_eq!(problem(&refused), Some("locked"));
    }
    assert_eq!(instance.order(GET, &[TOKEN]).await.unwrap().packed, 2);
}

#[tokio::test]
async fn the_refused_lock_of_a_stream_is_not_stored() {
    own_process!();
    let instance = Instance::start(EXAMPLE);
    instance.database.0.lock().await.insert(7, Order { items: 1, ..Order::default() });
    let held = instance.redlock.lock("order:7").await.unwrap();

    let refused = instance.stream(PACK, &[TOKEN, KEY]).await.unwrap_err();
    held.release().await;
    let retry = instance.stream(PACK, &[TOKEN, KEY]).await.unwrap();

    assert_eq!(refused.code(), Code::Aborted);
    assert_eq!(packed(retry).await.unwrap(), [1]);
}

#[tokio::test]
async fn a_stream_without_lock_servers_is_unavailable() {
    own_process!();
    let closed = Redlock::in_memory();
    closed.shutdown(Duration::ZERO).await;
    let instance = Instance::with_shop(EXAMPLE, |shop| Shop { redlock: closed, ..shop });

    instance.stream(PACK, &[TOKEN, KEY]).await.unwrap_err();
    let retry = instance.stream(PACK, &[TOKEN, KEY]).await.unwrap_err();

    assert_eq!(retry.code(), Code::Unavailable);
    assert!(!retry.metadata().contains_key("idempotent-replayed"));
}

#[tokio::test]
async fn a_stream_that_hangs_fails_and_frees_its_lock() {
    own_process!();
    let instance = Instance::start(EXAMPLE);
    let _stalled = instance.database.0.lock().await;
    let packing = instance.stream(PACK, &[TOKEN]).await.unwrap();

    time::pause();
    time::advance(Duration::from_secs(61)).await;
    time::resume();

    assert_eq!(packed(packing).await.unwrap_err().code(), Code::Internal);
    assert!(!instance.redlock.inspect("order:7").await.unwrap().held);
}

#[tokio::test]
async fn a_stop_waits_for_the_task_of_a_stream_whose_client_has_left() {
    own_process!();
    let instance = Instance::start(EXAMPLE);
    let mut stalled = instance.database.0.lock().await;
    stalled.insert(7, Order { items: 2, ..Order::default() });
    drop(instance.stream(PACK, &[TOKEN]).await.unwrap());

    instance.assert_stop_waits().await;

    drop(stalled);
    timeout(HANG, instance.running).await.expect("the server ends").unwrap();
    assert_eq!(instance.database.0.lock().await[&7].packed, 2);
}

#[tokio::test]
async fn a_stop_ends_an_endless_stream() {
    own_process!();
    let instance = Instance::start(EXAMPLE);
    let watch = instance.stream(WATCH, &[TOKEN]).await.unwrap();

    terminate().await;

    assert_eq!(packed(watch).await.unwrap_err().code(), Code::Unavailable);
    timeout(HANG, instance.running).await.expect("the server ends").unwrap();
}

/// Returns an instance whose payment with `KEY` was interrupted.
async fn after_an_interruption() -> Instance {
    let instance = Instance::with_shop(EXAMPLE, |_| FailingShop { begins_work: true });
    instance.pay(7, &[TOKEN, KEY]).await.unwrap_err();
    instance
}

async fn complete(
    once: &IdempotencyLayer,
    id: RecordId,
    receipt: Receipt,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    // The recipe begins.
    let call = once.recovery().lock(&id).await?.ok_or("not interrupted")?;
    // Look for the charge, and record it in your database.
    let mut body = vec![0]; // uncompressed
    body.extend(u32::try_from(receipt.encoded_len())?.to_be_bytes());
    receipt.encode(&mut body)?;
    let response = Status::ok("").into_http::<()>().map(|()| body);
    call.complete(response).await?;
    // The recipe ends.
    Ok(())
}

#[tokio::test]
async fn the_retry_of_a_completed_call_gets_the_receipt_and_then_the_status() {
    own_process!();
    let instance = after_an_interruption().await;
    let receipt = Receipt { text: "recovered".into() };

    complete(&instance.once, instance.interrupted_id().await, receipt).await.unwrap();

    let retry = instance.pay(7, &[TOKEN, KEY]).await.unwrap();
    assert_eq!(retry.get_ref().text, "recovered");

    // tonic's client hides where the status was.
    let message = Full::new(Bytes::from_static(b"\0\0\0\0\x02\x08\x07"));
    let request = http::Request::post(PAY).header("content-type", "application/grpc");
    let request = request.header(TOKEN.0, TOKEN.1).header(KEY.0, KEY.1);
    let request = request.body(tonic::body::Body::new(message)).unwrap();
    let (parts, body) = instance.channel().oneshot(request).await.unwrap().into_parts();
    assert!(!parts.headers.contains_key("grpc-status"));
    assert_eq!(body.collect().await.unwrap().trailers().unwrap()["grpc-status"], "0");
}

#[tokio::test]
async fn the_retry_of_a_declined_call_gets_its_status_without_a_problem() {
    own_process!();
    let instance = after_an_interruption().await;
    let declined = Status::failed_precondition("declined").into_http::<Bytes>();

    instance.interrupted().await.complete(declined).await.unwrap();

    let retry = instance.pay(7, &[TOKEN, KEY]).await.unwrap_err();
    assert_eq!(retry.code(), Code::FailedPrecondition);
    assert_eq!(retry.message(), "declined");
    assert_eq!(problem(&retry), None);
}

#[tokio::test]
async fn the_retries_of_an_interrupted_and_of_a_settled_call_name_their_problems() {
    own_process!();
    let instance = after_an_interruption().await;

    let id = instance.interrupted_id().await;
    let interrupted = instance.pay(7, &[TOKEN, KEY]).await.unwrap_err();
    instance.interrupted().await.complete_without_body(StatusCode::CREATED).await.unwrap();
    let settled = instance.pay(7, &[TOKEN, KEY]).await.unwrap_err();

    assert_eq!(interrupted.code(), Code::Aborted);
    assert_eq!(problem(&interrupted), Some("outcome-unknown"));
    assert!(interrupted.message().contains(&id.to_string()), "{interrupted}");
    assert_eq!(settled.code(), Code::FailedPrecondition);
    assert_eq!(problem(&settled), Some("response-not-stored"));
    for rejected in [interrupted, settled] {
        assert_eq!(rejected.metadata().get("grpc-retry-pushback-ms").unwrap(), "-1");
    }
}

/// A message with a `map`, whose entries are sorted.
#[derive(Message)]
struct Labels {
    #[prost(btree_map = "string, string", tag = "2")]
    entries: BTreeMap<String, String>,
}

/// The same message on the wire, but the test chooses the order of its entries. prost encodes a
/// `String` as a message with the field 1, which is the key of an entry.
#[derive(Message)]
struct SentLabels {
    #[prost(message, repeated, tag = "2")]
    entries: Vec<String>,
}

#[tokio::test]
async fn a_reordered_map_is_the_same_request_only_with_a_fingerprint_that_sorts_it() {
    own_process!();
    let sorts: Variant = |(once, lock)| {
        let once = once.fingerprint(|_, body| Labels::decode(&body[5..]).unwrap().encode_to_vec());
        (once, lock)
    };
    for (variant, reordered) in [(EXAMPLE, Code::FailedPrecondition), (sorts, Code::Ok)] {
        let instance = Instance::start(variant);
        instance.gate.open();
        let send = async |keys: [&str; 2]| {
            let labels = SentLabels { entries: keys.map(String::from).into() };
            let answer = instance.call::<_, ()>(PAY, labels, &[TOKEN, KEY]).await;
            answer.map_or_else(|status| status.code(), |_| Code::Ok)
        };

        assert_eq!(send(["a", "b"]).await, Code::Ok);
        assert_eq!(send(["a", "b"]).await, Code::Ok);
        assert_eq!(send(["b", "a"]).await, reordered);
        assert_eq!(send(["a", "c"]).await, Code::FailedPrecondition);
        assert_eq!(instance.gate.finished(), 1);
    }
}
