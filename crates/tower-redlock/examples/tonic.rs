//! A gRPC service whose methods read, lock, stream and charge, with authentication, a health
//! service and a graceful shutdown. `docs/integrate/grpc.md` in the repository explains its rules.
//!
//! Run `cargo run -p tower-redlock --example tonic`. From another terminal, pay order 7:
//!
//! ```sh
//! printf '\0\0\0\0\2\10\7' | curl -si --http2-prior-knowledge --data-binary @- \
//!     -H 'content-type: application/grpc' -H 'authorization: Bearer demo' \
//!     -H 'idempotency-key: first' 127.0.0.1:50051/shop.Orders/Pay | cat -v
//! ```
//!
//! The payment takes three seconds. A retry gets the same receipt, and a call with another key gets
//! `ALREADY_EXISTS` (6).
//!
//! A copy of this file needs `tower-redlock`, and these crates:
//!
//! ```sh
//! cargo add futures-util prost tokio tokio-util tonic tonic-health tonic-prost tracing \
//!     tracing-subscriber --features tokio/full,tokio-util/rt
//! ```

use std::collections::HashMap;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::sync::{Mutex, mpsc};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::LayerExt;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Code, Request, Response, Status};
use tower_redlock::idempotency::PendingRecord;
use tower_redlock::records::{MemoryRecords, RecordStore};
use tower_redlock::redlock_core::{Guard, LockError};
use tower_redlock::{
    IdempotencyLayer, Key, LockScope, Redlock, RedlockLayer, Rejection, key, stop_signal,
};

use self::proto::{Order, OrderId, OrderStream, Orders, OrdersServer, Receipt};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error + Send + Sync>> {
    // The log says why locks fail.
    tracing_subscriber::fmt().log_internal_errors(false).init();
    // In production: Redlock::new(Config::from_env()?.build()?)
    let redlock = Redlock::in_memory();
    // In production: a store that all instances share, and that outlasts a restart.
    let records = MemoryRecords::new();
    let layers = layers(&redlock, records)?;
    let streams = Streams::default();
    let shop = Shop {
        redlock: redlock.clone(),
        streams: streams.clone(),
        database: Database::default(),
        stream_wait: Duration::from_secs(10),
        work_time: Duration::from_secs(3),
    };

    let incoming = TcpIncoming::bind("127.0.0.1:50051".parse()?)?.with_nodelay(Some(true));
    println!("grpc://{}", incoming.local_addr()?);
    run(incoming, shop, layers, streams, redlock).await
}

pub(crate) fn layers<T: RecordStore>(
    redlock: &Redlock,
    records: T,
) -> Result<(IdempotencyLayer, RedlockLayer), LockError> {
    let once = IdempotencyLayer::new(redlock.clone(), records)
        .caller(key::extension(|user: &User| user.0.clone()))
        .optional()
        .log_requests(true)
        .keep_for(Duration::MAX)
        .wait(Duration::from_secs(15))
        .finish_within(Duration::from_secs(60))?;
    let lock = RedlockLayer::scope_only(redlock.clone()).wait(Duration::from_secs(15));
    Ok((once, lock))
}

/// Serves until SIGTERM or ctrl-c, and then lets running calls finish.
pub(crate) async fn run(
    incoming: TcpIncoming,
    shop: impl Orders,
    (once, lock): (IdempotencyLayer, RedlockLayer),
    streams: Streams,
    redlock: Redlock,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let (mut reporter, health) = tonic_health::server::health_reporter();

    let orders = once.named_layer(lock.named_layer(OrdersServer::new(shop)));
    let orders = InterceptedService::new(orders, sign_in);
    let server = Server::builder().add_service(health).add_service(orders);

    let signal = stop_signal()?;
    let stop = async {
        signal.await;
        // tonic waits for open streams. Clear each status that you have set, to end its `Watch`.
        reporter.clear_service_status("").await;
        streams.stop.cancel();
    };
    server.serve_with_incoming_shutdown(incoming, stop).await?;
    // tonic does not wait for a call that has outlasted its client's deadline.
    once.detached().finished().await;
    lock.detached().finished().await;
    streams.tasks.close();
    streams.tasks.wait().await;
    redlock.shutdown(Duration::from_secs(5)).await;
    Ok(())
}

/// What the shutdown needs for streams, which outlive their methods.
#[derive(Clone, Default)]
pub(crate) struct Streams {
    /// Ends the endless streams.
    stop: CancellationToken,
    /// The tasks of the streams that write. No layer awaits a spawned task.
    tasks: TaskTracker,
}

#[derive(Clone)]
struct User(String);

/// Stands in for your authentication. It knows one token.
fn sign_in(mut request: Request<()>) -> Result<Request<()>, Status> {
    if request.metadata().get("authorization").is_none_or(|token| token != "Bearer demo") {
        return Err(Status::unauthenticated("sign in first"));
    }
    request.extensions_mut().insert(User("alice".into()));
    Ok(request)
}

/// In each method, check first that the order is this user's, or any user can read and lock it.
#[derive(Clone)]
pub(crate) struct Shop {
    pub(crate) redlock: Redlock,
    pub(crate) streams: Streams,
    pub(crate) database: Database,
    /// How long a stream waits for its own lock, to which the `wait` of a layer does not apply.
    pub(crate) stream_wait: Duration,
    /// How long the stand-ins for your payment provider and your warehouse take.
    pub(crate) work_time: Duration,
}

#[tonic::async_trait]
impl Orders for Shop {
    /// Only reads.
    async fn get(&self, request: Request<OrderId>) -> Result<Response<Order>, Status> {
        let id = request.get_ref().id;
        let loaded = timeout(Duration::from_secs(10), self.database.load(id)).await;
        let order = loaded.map_err(|_| Status::unavailable("the database does not answer"))?;
        Ok(Response::new(order))
    }

    /// Writes under a lock, which lasts until the method returns.
    async fn add_item(&self, request: Request<OrderId>) -> Result<Response<Order>, Status> {
        let id = request.get_ref().id;
        lock_order(&request).await?;

        let mut order = self.database.load(id).await;
        order.items += 1;
        self.database.save(id, order).await;
        Ok(Response::new(order))
    }

    /// Charges once for each idempotency key.
    async fn pay(&self, request: Request<OrderId>) -> Result<Response<Receipt>, Status> {
        let id = request.get_ref().id;
        let extensions = request.extensions();
        let User(user) = extensions.get().ok_or_else(|| Status::internal("no interceptor"))?;
        let Some(record) = extensions.get::<PendingRecord>() else {
            return Err(Status::invalid_argument("send an idempotency-key"));
        };
        lock_order(&request).await?;

        let mut order = self.database.load(id).await;
        if order.is_paid {
            return Err(Status::already_exists("the order is paid"));
        }
        // An error of this work leaves the call interrupted, because the card may be charged.
        let work = async {
            // Send the provider `record.id().reference()`, by which you find the charge.
            sleep(self.work_time).await;
            order.is_paid = true;
            self.database.save(id, order).await;
            Ok(Response::new(Receipt { text: format!("{user} has paid order {id}") }))
        };
        record.run(work).await
    }

    /// An endless stream that only reads.
    async fn watch(&self, request: Request<OrderId>) -> Result<Response<OrderStream>, Status> {
        let id = request.get_ref().id;
        let orders = stream::unfold(self.database.clone(), move |database| async move {
            sleep(Duration::from_secs(1)).await;
            let order = database.load(id).await;
            Some((Ok(order), database))
        });
        let orders = orders.take_until(self.streams.stop.clone().cancelled_owned());
        // After `OK`, a client would not call another instance.
        let end = stream::iter([Err(Status::unavailable("the service is closing"))]);
        Ok(Response::new(orders.chain(end).boxed()))
    }

    /// A stream that writes. Its task owns the lock, so the lock outlasts the client's deadline.
    async fn pack(&self, request: Request<OrderId>) -> Result<Response<OrderStream>, Status> {
        let id = request.get_ref().id;
        let lock = self.redlock.lock(order_key(id)).wait(self.stream_wait);
        let lock = lock.max_hold(Duration::from_secs(60));
        let guard = lock.await.map_err(|error| refusal(error, request.extensions().get()))?;

        let (progress, mut receiver) = mpsc::channel(64);
        let shop = self.clone();
        let packing = self.streams.tasks.spawn(async move {
            let packed = tokio::select! {
                packed = shop.pack_items(id, &guard, &progress) => packed,
                reason = guard.lost() => Err(reason.to_string().into()),
            };
            guard.release().await;
            packed
                .inspect_err(|error| tracing::error!(%error, id, "an order is only partly packed"))
        });

        let orders = stream::poll_fn(move |cx| receiver.poll_recv(cx)).map(Ok);
        let failure = stream::once(packing).filter_map(|ended| async move {
            match ended {
                Ok(Ok(())) => None,
                _ => Some(Err(Status::internal("the order is only partly packed"))),
            }
        });
        Ok(Response::new(orders.chain(failure).boxed()))
    }
}

impl Shop {
    async fn pack_items(
        &self,
        id: u64,
        guard: &Guard,
        progress: &mpsc::Sender<Order>,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        let mut order = self.database.load(id).await;
        while order.packed < order.items {
            sleep(self.work_time).await;
            order.packed += 1;
            guard.ensure(Duration::from_secs(1))?;
            self.database.save(id, order).await;
            // A client that has left or reads slowly misses progress, and can't keep the order locked.
            progress.try_send(order).ok();
        }
        Ok(())
    }
}

fn order_key(id: u64) -> Key {
    Key::hashed(format!("order:{id}"))
}

async fn lock_order(request: &Request<OrderId>) -> Result<(), Status> {
    let scope = request.extensions().get::<LockScope>();
    let scope = scope.ok_or_else(|| Status::internal("no layer"))?;
    let key = order_key(request.get_ref().id);
    scope.lock(key).await.map_err(|rejection| status(&rejection))?;
    Ok(())
}

/// Keeps the headers of a layer's rejection. They name the problem, and tell an `IdempotencyLayer`
/// that no work was done.
fn status(rejection: &Rejection) -> Status {
    let status = Status::from_header_map(rejection.to_response().headers());
    status.unwrap_or_else(|| Status::internal(rejection.detail()))
}

/// Answers a call whose own lock was refused. No layer knows of that lock, so without `discard`
/// each retry with the same idempotency key would get this status.
fn refusal(error: LockError, record: Option<&PendingRecord>) -> Status {
    let code = if error.is_contended() {
        Code::Aborted
    } else {
        tracing::warn!(%error, "an order can't be locked");
        Code::Unavailable
    };
    let rejection = Rejection::from(error);
    let mut status = Status::new(code, rejection.detail());
    if let Ok(name) = rejection.code().parse() {
        status.metadata_mut().insert("problem-type", name);
    }

    let Some(record) = record else { return status };
    let response = record.discard(status.clone().into_http::<()>());
    Status::from_header_map(response.headers()).unwrap_or(status)
}

/// Stands in for the database that all of your instances share.
#[derive(Clone, Default)]
pub(crate) struct Database(pub(crate) Arc<Mutex<HashMap<u64, Order>>>);

impl Database {
    async fn load(&self, id: u64) -> Order {
        self.0.lock().await.get(&id).copied().unwrap_or_default()
    }

    async fn save(&self, id: u64, order: Order) {
        self.0.lock().await.insert(id, order);
    }
}

/// Stands in for the code that `tonic-prost-build`, with `generate_default_stubs(true)`, and
/// `protoc` generate from this file:
///
/// ```proto
/// syntax = "proto3";
/// package shop;
///
/// service Orders {
///   rpc Get(OrderId) returns (Order);
///   rpc AddItem(OrderId) returns (Order);
///   rpc Pay(OrderId) returns (Receipt);
///   rpc Watch(OrderId) returns (stream Order);
///   rpc Pack(OrderId) returns (stream Order);
/// }
/// message OrderId { uint64 id = 1; }
/// message Order { uint64 items = 1; uint64 packed = 2; bool is_paid = 3; }
/// message Receipt { string text = 1; }
/// ```
pub(crate) mod proto {
    use std::convert::Infallible;
    use std::sync::Arc;
    use std::task::{Context, Poll};

    use tonic::codegen::{Body, BoxFuture, BoxStream, Service, StdError, http};
    use tonic::server::{Grpc, NamedService};
    use tonic::{Request, Response, Status};
    use tonic_prost::ProstCodec;

    #[derive(Clone, prost::Message)]
    pub(crate) struct OrderId {
        #[prost(uint64, tag = "1")]
        pub(crate) id: u64,
    }

    #[derive(Clone, Copy, prost::Message)]
    pub(crate) struct Order {
        #[prost(uint64, tag = "1")]
        pub(crate) items: u64,
        #[prost(uint64, tag = "2")]
        pub(crate) packed: u64,
        #[prost(bool, tag = "3")]
        pub(crate) is_paid: bool,
    }

    #[derive(Clone, prost::Message)]
    pub(crate) struct Receipt {
        #[prost(string, tag = "1")]
        pub(crate) text: String,
    }

    pub(crate) type OrderStream = BoxStream<Order>;

    #[tonic::async_trait]
    pub(crate) trait Orders: Send + Sync + 'static {
        async fn get(&self, _: Request<OrderId>) -> Result<Response<Order>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn add_item(&self, _: Request<OrderId>) -> Result<Response<Order>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn pay(&self, _: Request<OrderId>) -> Result<Response<Receipt>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn watch(&self, _: Request<OrderId>) -> Result<Response<OrderStream>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn pack(&self, _: Request<OrderId>) -> Result<Response<OrderStream>, Status> {
            Err(Status::unimplemented(""))
        }
    }

    #[derive(Clone)]
    pub(crate) struct OrdersServer(Arc<dyn Orders>);

    impl OrdersServer {
        pub(crate) fn new(orders: impl Orders) -> Self {
            Self(Arc::new(orders))
        }
    }

    impl NamedService for OrdersServer {
        const NAME: &'static str = "shop.Orders";
    }

    impl<B> Service<http::Request<B>> for OrdersServer
    where
        B: Body + Send + 'static,
        B::Error: Into<StdError> + Send + 'static,
    {
        type Response = http::Response<tonic::body::Body>;
        type Error = Infallible;
        type Future = BoxFuture<Self::Response, Infallible>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, request: http::Request<B>) -> Self::Future {
            let orders = Arc::clone(&self.0);
            Box::pin(async move {
                macro_rules! serve {
                    ($kind:ident, $method:ident) => {{
                        let method = Method(|request| orders.$method(request));
                        Grpc::new(ProstCodec::default()).$kind(method, request).await
                    }};
                }
                Ok(match request.uri().path() {
                    "/shop.Orders/Get" => serve!(unary, get),
                    "/shop.Orders/AddItem" => serve!(unary, add_item),
                    "/shop.Orders/Pay" => serve!(unary, pay),
                    "/shop.Orders/Watch" => serve!(server_streaming, watch),
                    "/shop.Orders/Pack" => serve!(server_streaming, pack),
                    _ => Status::unimplemented("").into_http(),
                })
            })
        }
    }

    struct Method<F>(F);

    impl<F, R, T> Service<Request<OrderId>> for Method<F>
    where
        F: Fn(Request<OrderId>) -> R,
        R: Future<Output = Result<T, Status>>,
    {
        type Response = T;
        type Error = Status;
        type Future = R;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, request: Request<OrderId>) -> R {
            self.0(request)
        }
    }
}
