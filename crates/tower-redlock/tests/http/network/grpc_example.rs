//! The example for tonic over real connections: as it is, and with the guide's `IdempotencyLayer`.
#![cfg(unix)]

#[allow(dead_code, reason = "`main` has a fixed port, so the tests call `run`")]
#[path = "../../../examples/tonic.rs"]
mod example;

use std::collections::BTreeMap;
use std::error::Error;
use std::net::SocketAddr;
use std::time::Duration;

use http::uri::PathAndQuery;
use prost::Message;
use redlock_core::{Config, Redlock};
use redlock_tests::{HANG, LONG_TTL, assert_printed, own_process};
use rustix::process::{Signal, getpid, kill_process};
use tokio::task::JoinHandle;
use tokio::time::{self, timeout};
use tonic::client::Grpc;
use tonic::service::LayerExt;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Server};
use tonic::{Code, Request, Response, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_prost::ProstCodec;
use tower_redlock::idempotency::{MemoryRecords, PendingRecord, Unfinished};
use tower_redlock::{IdempotencyLayer, stop_signal};

use self::example::proto::{Orders, OrdersServer, Payment, Receipt};
use self::example::{Shop, User, sign_in};
use crate::support::Gate;

const TOKEN: (&str, &str) = ("authorization", "Bearer demo");
const EXPIRED_TOKEN: (&str, &str) = ("authorization", "Bearer expired");
const KEY: (&str, &str) = ("idempotency-key", "first");
const OTHER_KEY: (&str, &str) = ("idempotency-key", "second");

/// A handler whose payments wait at a gate while they still have their locks.
struct GatedShop<S>(S, Gate);

#[tonic::async_trait]
impl<S: Orders> Orders for GatedShop<S> {
    async fn pay(&self, request: Request<Payment>) -> Result<Response<Receipt>, Status> {
        let receipt = self.0.pay(request).await?;
        self.1.pass().await;
        Ok(receipt)
    }
}

type Change = fn(IdempotencyLayer<MemoryRecords>) -> IdempotencyLayer<MemoryRecords>;

#[derive(Clone, Copy)]
enum Variant {
    Example,
    Idempotent(Change),
}

const IDEMPOTENT: Variant = Variant::Idempotent(|layer| layer);
const SHARED: Variant = Variant::Idempotent(IdempotencyLayer::shared_between_callers);

/// The example's `run`, with the layer of the guide.
async fn run_idempotent(
    incoming: TcpIncoming,
    shop: impl Orders,
    redlock: Redlock,
    change: Change,
) -> Result<(), Box<dyn Error>> {
    let (mut reporter, health) = tonic_health::server::health_reporter();
    let records = MemoryRecords::new();

    // The recipe begins.
    use tower_redlock::{IdempotencyLayer, key};

    let layer = IdempotencyLayer::new(redlock.clone(), records)
        .caller(key::extension(|user: &User| user.0.clone()))
        .wait(Duration::from_secs(10))
        .log_requests(true)
        .keep_for(Duration::MAX)
        .finish_within(Duration::from_secs(60))?;
    // The recipe ends.
    let layer = change(layer);
    // The recipe begins.
    let orders = layer.named_layer(OrdersServer::new(shop));
    let orders = InterceptedService::new(orders, sign_in);
    let server = Server::builder().add_service(health).add_service(orders);

    let signal = stop_signal()?;
    let stop = async {
        signal.await;
        // tonic waits for open streams. Clear each status that you have set, to end its `Watch`.
        reporter.clear_service_status("").await;
    };
    server.serve_with_incoming_shutdown(incoming, stop).await?;
    // tonic does not wait for a call that has outlasted its client's deadline.
    layer.detached().finished().await;
    redlock.shutdown(Duration::from_secs(5)).await;
    // The recipe ends.
    Ok(())
}

struct Instance {
    address: SocketAddr,
    redlock: Redlock,
    gate: Gate,
    running: JoinHandle<()>,
}

impl Instance {
    fn start(variant: Variant) -> Self {
        Self::with_shop(variant, Shop::default())
    }

    /// Starts a server, which takes over the signals of the process.
    fn with_shop(variant: Variant, shop: impl Orders) -> Self {
        let config = Config::memory().max_ttl(LONG_TTL).ttl(LONG_TTL);
        let redlock = Redlock::new(config.build().unwrap());
        let gate = Gate::default();
        let shop = GatedShop(shop, gate.clone());
        let incoming = TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = incoming.local_addr().unwrap();
        let locks = redlock.clone();
        let running = tokio::spawn(async move {
            let ended = match variant {
                Variant::Example => example::run(incoming, shop, locks).await,
                Variant::Idempotent(change) => run_idempotent(incoming, shop, locks, change).await,
            };
            ended.unwrap();
        });
        Self { address, redlock, gate, running }
    }

    fn channel(&self) -> Channel {
        Channel::from_shared(format!("http://{}", self.address)).unwrap().connect_lazy()
    }

    /// Calls `method` on a new connection.
    fn call<M: Message + 'static>(
        &self,
        method: &'static str,
        message: M,
        metadata: &[(&'static str, &str)],
    ) -> impl Future<Output = Result<Response<Receipt>, Status>> + use<M> {
        let mut client = Grpc::new(self.channel());
        let mut request = Request::new(message);
        for (name, value) in metadata {
            request.metadata_mut().insert(*name, value.parse().unwrap());
        }
        async move {
            client.ready().await.unwrap();
            let path = PathAndQuery::from_static(method);
            let call = client.unary(request, path, ProstCodec::default());
            timeout(HANG, call).await.expect("an answer")
        }
    }

    fn pay(
        &self,
        order: u64,
        metadata: &[(&'static str, &str)],
    ) -> impl Future<Output = Result<Response<Receipt>, Status>> + use<> {
        self.call("/shop.Orders/Pay", Payment { order }, metadata)
    }
}

/// Sends SIGTERM to this process, and waits until it has arrived.
async fn terminate() {
    let arrived = stop_signal().unwrap();
    kill_process(getpid(), Signal::TERM).unwrap();
    timeout(HANG, arrived).await.expect("the signal arrives");
}

#[test]
fn the_docs_print_the_code_of_the_example() {
    let guide = include_str!("../../../src/guide/grpc.md");
    let part = |start: &str, end: &str| {
        let example = include_str!("../../../examples/tonic.rs");
        let rest = &example[example.find(start).unwrap()..];
        rest.split_once(end).unwrap().0
    };

    assert_printed(guide, part("let layer =", "Ok(())"));
    assert_printed(guide, include_str!("grpc_example.rs"));
    assert_printed(include_str!("../../../src/serve/signals.rs"), part("let signal", "Ok(())"));
}

#[tokio::test]
async fn a_health_probe_needs_no_metadata() {
    own_process!();
    for variant in [Variant::Example, IDEMPOTENT] {
        let instance = Instance::start(variant);
        let mut client = HealthClient::new(instance.channel());

        let probe = client.check(HealthCheckRequest::default()).await.unwrap();

        assert_eq!(probe.get_ref().status(), ServingStatus::Serving);
    }
}

#[tokio::test]
async fn a_running_call_excludes_only_the_calls_for_its_order() {
    own_process!();
    let without_wait = Variant::Idempotent(|layer| layer.wait(Duration::ZERO));
    for variant in [Variant::Example, without_wait] {
        let instance = Instance::start(variant);
        let first = tokio::spawn(instance.pay(7, &[TOKEN, KEY]));
        instance.gate.entered().await;

        let second = instance.pay(7, &[TOKEN, OTHER_KEY]).await;
        let other_order = tokio::spawn(instance.pay(8, &[TOKEN, ("idempotency-key", "third")]));
        instance.gate.entered().await;
        instance.gate.open();

        assert_eq!(second.unwrap_err().code(), Code::Aborted);
        assert_eq!(first.await.unwrap().unwrap().get_ref().text, "alice has paid order 7");
        assert_eq!(other_order.await.unwrap().unwrap().get_ref().text, "alice has paid order 8");

        instance.redlock.lock("order:7").wait(HANG).await.unwrap().release().await;
        let retry = instance.pay(7, &[TOKEN, OTHER_KEY]).await;
        assert_eq!(retry.unwrap_err().code(), Code::AlreadyExists, "the refusal is not stored");
        assert_eq!(instance.gate.finished(), 2);
    }
}

#[tokio::test]
async fn a_call_without_a_valid_token_is_refused_before_the_layer() {
    own_process!();
    for variant in [Variant::Example, IDEMPOTENT] {
        let instance = Instance::start(variant);
        let _held = instance.redlock.lock("order:7").await.unwrap();

        for metadata in [&[][..], &[EXPIRED_TOKEN]] {
            let refused = instance.pay(7, metadata).await.unwrap_err();
            assert_eq!(refused.code(), Code::Unauthenticated);
        }
    }
}

#[tokio::test]
async fn a_stop_waits_for_a_call_that_has_outlasted_its_deadline() {
    own_process!();
    for variant in [Variant::Example, IDEMPOTENT] {
        let instance = Instance::start(variant);
        // The deadline leaves the handler half of the example's `finish_within`.
        let call = tokio::spawn(instance.pay(7, &[TOKEN, KEY, ("grpc-timeout", "30S")]));
        instance.gate.entered().await;
        time::pause();
        assert_eq!(call.await.unwrap().unwrap_err().code(), Code::Cancelled);

        time::resume();
        terminate().await;
        time::pause();
        // Virtual time passes in small steps, between which the runtime polls sockets.
        for _ in 0..1_000 {
            time::sleep(Duration::from_millis(1)).await;
        }
        assert!(!instance.running.is_finished(), "the payment is still running");
        assert!(instance.redlock.inspect("order:7").await.unwrap().held);

        instance.gate.open();
        time::resume();
        timeout(HANG, instance.running).await.expect("the server ends").unwrap();
        assert_eq!(instance.gate.finished(), 1);
        assert!(instance.redlock.lock("order:7").await.unwrap_err().is_closed());
    }
}

#[tokio::test]
async fn a_stop_ends_an_open_health_watch() {
    own_process!();
    for variant in [Variant::Example, IDEMPOTENT] {
        let instance = Instance::start(variant);
        let mut client = HealthClient::new(instance.channel());
        let mut watch = client.watch(HealthCheckRequest::default()).await.unwrap().into_inner();
        assert_eq!(watch.message().await.unwrap().unwrap().status(), ServingStatus::Serving);

        terminate().await;

        timeout(HANG, instance.running).await.expect("the server ends").unwrap();
        assert_eq!(watch.message().await.unwrap(), None);
    }
}

#[tokio::test]
async fn a_retry_with_a_fresh_token_is_handled() {
    own_process!();
    for variant in [SHARED, IDEMPOTENT] {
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
    for variant in [SHARED, IDEMPOTENT] {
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
    let instance = Instance::start(IDEMPOTENT);
    let refund = || instance.call("/shop.Orders/Refund", Payment { order: 7 }, &[TOKEN, KEY]);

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
    async fn pay(&self, request: Request<Payment>) -> Result<Response<Receipt>, Status> {
        let record: &PendingRecord = request.extensions().get().unwrap();
        let work = self.begins_work.then(|| record.begin_work());
        if record.unfinished_since().is_none() {
            return Err(Status::unavailable("the provider does not answer"));
        }
        work.unwrap().finish(Ok(Response::new(Receipt::default())))
    }
}

const CONTINUES: Variant =
    Variant::Idempotent(|layer| layer.on_unfinished(Unfinished::PassToHandler));

#[tokio::test]
async fn the_error_of_a_handler_is_stored() {
    own_process!();
    let instance = Instance::with_shop(IDEMPOTENT, FailingShop { begins_work: false });

    instance.pay(7, &[TOKEN, KEY]).await.unwrap_err();
    let retry = instance.pay(7, &[TOKEN, KEY]).await.unwrap_err();

    assert_eq!(retry.code(), Code::Unavailable);
    assert!(retry.metadata().contains_key("idempotent-replayed"));
}

#[tokio::test]
async fn a_retry_finishes_a_call_that_has_failed_after_begin_work() {
    own_process!();
    let instance = Instance::with_shop(CONTINUES, FailingShop { begins_work: true });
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
    async fn pay(&self, request: Request<Payment>) -> Result<Response<Receipt>, Status> {
        let record: &PendingRecord = request.extensions().get().unwrap();
        let response = record.discard(Status::unavailable("no database").into_http::<()>());
        Err(Status::from_header_map(response.headers()).unwrap())
    }
}

#[tokio::test]
async fn a_discarded_status_lets_the_retry_run() {
    own_process!();
    let instance = Instance::with_shop(IDEMPOTENT, DiscardingShop);

    instance.pay(7, &[TOKEN, KEY]).await.unwrap_err();
    let retry = instance.pay(7, &[TOKEN, KEY]).await.unwrap_err();

    assert_eq!(retry.message(), "no database");
    assert!(!retry.metadata().contains_key("idempotent-replayed"));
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
    let sorts = Variant::Idempotent(|layer| {
        layer.fingerprint(|_, body| Labels::decode(&body[5..]).unwrap().encode_to_vec())
    });
    for (variant, reordered) in [(IDEMPOTENT, Code::FailedPrecondition), (sorts, Code::Ok)] {
        let instance = Instance::start(variant);
        instance.gate.open();
        let send = async |keys: [&str; 2]| {
            let labels = SentLabels { entries: keys.map(String::from).into() };
            let answer = instance.call("/shop.Orders/Pay", labels, &[TOKEN, KEY]).await;
            answer.map_or_else(|status| status.code(), |_| Code::Ok)
        };

        assert_eq!(send(["a", "b"]).await, Code::Ok);
        assert_eq!(send(["a", "b"]).await, Code::Ok);
        assert_eq!(send(["b", "a"]).await, reordered);
        assert_eq!(send(["a", "c"]).await, Code::FailedPrecondition);
        assert_eq!(instance.gate.finished(), 1);
    }
}
