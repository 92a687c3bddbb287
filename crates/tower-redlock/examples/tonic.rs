//! A gRPC service that handles one call per order at a time, with authentication, a health service
//! and a graceful shutdown. The guide *gRPC* (`src/guide/grpc.md`) makes its call idempotent.
//!
//! Run `cargo run -p tower-redlock --example tonic`. From another terminal, pay order 7:
//!
//! ```sh
//! printf '\0\0\0\0\2\10\7' | curl -si --http2-prior-knowledge --data-binary @- \
//!     -H 'content-type: application/grpc' -H 'authorization: Bearer demo' \
//!     127.0.0.1:50051/shop.Orders/Pay | cat -v
//! ```
//!
//! The payment takes three seconds. Meanwhile, a second call for the order gets `ABORTED` (10).
//!
//! A copy of this file needs `tower-redlock`, and these crates:
//!
//! ```sh
//! cargo add prost tokio tonic tonic-health tonic-prost tracing-subscriber --features tokio/full
//! ```

use std::collections::HashSet;
use std::error::Error;
use std::time::Duration;

use tokio::sync::Mutex;
use tonic::service::LayerExt;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};
use tower_redlock::redlock_core::{Key, Redlock};
use tower_redlock::{LockScope, RedlockLayer, Rejection, stop_signal};

use self::proto::{Orders, OrdersServer, Payment, Receipt};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().log_internal_errors(false).init(); // the log says why locks fail
    // In production: Redlock::new(Config::from_env()?.build()?)
    let redlock = Redlock::in_memory();
    let shop = Shop { paid: Mutex::default(), charge_time: Duration::from_secs(3) };

    let incoming = TcpIncoming::bind("127.0.0.1:50051".parse()?)?.with_nodelay(Some(true));
    println!("grpc://{}", incoming.local_addr()?);
    run(incoming, shop, redlock).await
}

/// Serves until SIGTERM or ctrl-c, and then lets running calls finish.
pub(crate) async fn run(
    incoming: TcpIncoming,
    shop: impl Orders,
    redlock: Redlock,
) -> Result<(), Box<dyn Error>> {
    let (mut reporter, health) = tonic_health::server::health_reporter();

    let layer = RedlockLayer::scope_only(redlock.clone()).finish_within(Duration::from_secs(60))?;
    // A call passes `sign_in`, then the layer. Health checks pass neither.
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
    Ok(())
}

#[derive(Clone)]
pub(crate) struct User(pub(crate) String);

/// Stands in for your authentication. It knows one token.
pub(crate) fn sign_in(mut request: Request<()>) -> Result<Request<()>, Status> {
    if request.metadata().get("authorization").is_none_or(|token| token != "Bearer demo") {
        return Err(Status::unauthenticated("sign in first"));
    }
    request.extensions_mut().insert(User("alice".into()));
    Ok(request)
}

#[derive(Default)]
pub(crate) struct Shop {
    /// Stands in for the database that all of your instances share.
    paid: Mutex<HashSet<u64>>,
    /// How long the stand-in for your payment provider takes.
    charge_time: Duration,
}

#[tonic::async_trait]
impl Orders for Shop {
    async fn pay(&self, request: Request<Payment>) -> Result<Response<Receipt>, Status> {
        let extensions = request.extensions();
        let User(user) = extensions.get().ok_or_else(|| Status::internal("no interceptor"))?;
        let order = request.get_ref().order;
        // Check here that the order is this user's, or any user can lock and pay it.

        let scope: &LockScope = extensions.get().ok_or_else(|| Status::internal("no layer"))?;
        let key = Key::hashed(format!("order:{order}"));
        scope.lock(key).await.map_err(|rejection| status(&rejection))?;

        // The order is read under its lock, which lasts until the response is ready.
        if self.paid.lock().await.contains(&order) {
            return Err(Status::already_exists("the order is paid"));
        }
        tokio::time::sleep(self.charge_time).await;
        // After a crash here, a retry charges again, unless you make the call idempotent.
        self.paid.lock().await.insert(order);

        let text = format!("{user} has paid order {order}");
        Ok(Response::new(Receipt { text }))
    }
}

/// Keeps the headers of the rejection, which tell an `IdempotencyLayer` that no work was done.
fn status(rejection: &Rejection) -> Status {
    let status = Status::from_header_map(rejection.to_response().headers());
    status.unwrap_or_else(|| Status::internal(rejection.detail()))
}

/// Stands in for the code that `tonic-prost-build` and `protoc` generate from this file:
///
/// ```proto
/// syntax = "proto3";
/// package shop;
///
/// service Orders { rpc Pay(Payment) returns (Receipt); }
/// message Payment { uint64 order = 1; }
/// message Receipt { string text = 1; }
/// ```
pub(crate) mod proto {
    use std::convert::Infallible;
    use std::sync::Arc;
    use std::task::{Context, Poll};

    use tonic::codegen::{Body, BoxFuture, Service, StdError, http};
    use tonic::server::{Grpc, NamedService, UnaryService};
    use tonic::{Request, Response, Status};
    use tonic_prost::ProstCodec;

    #[derive(Clone, prost::Message)]
    pub(crate) struct Payment {
        #[prost(uint64, tag = "1")]
        pub(crate) order: u64,
    }

    #[derive(Clone, prost::Message)]
    pub(crate) struct Receipt {
        #[prost(string, tag = "1")]
        pub(crate) text: String,
    }

    #[tonic::async_trait]
    pub(crate) trait Orders: Send + Sync + 'static {
        async fn pay(&self, request: Request<Payment>) -> Result<Response<Receipt>, Status>;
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
            let pay = Pay(Arc::clone(&self.0));
            Box::pin(async move {
                if request.uri().path() != "/shop.Orders/Pay" {
                    return Ok(Status::unimplemented("").into_http());
                }
                Ok(Grpc::new(ProstCodec::default()).unary(pay, request).await)
            })
        }
    }

    struct Pay(Arc<dyn Orders>);

    impl UnaryService<Payment> for Pay {
        type Response = Receipt;
        type Future = BoxFuture<Response<Receipt>, Status>;

        fn call(&mut self, request: Request<Payment>) -> Self::Future {
            let orders = Arc::clone(&self.0);
            Box::pin(async move { orders.pay(request).await })
        }
    }
}
