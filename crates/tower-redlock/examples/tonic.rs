//! A gRPC service that handles one call per `x-order` at a time. A second call gets the status
//! `ABORTED`.
//!
//! `cargo run -p tower-redlock --example tonic`

use std::error::Error;
use std::net::SocketAddr;
use std::time::Duration;

use http::HeaderName;
use tonic::transport::Server;
use tower_redlock::redlock_core::Redlock;
use tower_redlock::{RedlockLayer, key};

const ORDER: HeaderName = HeaderName::from_static("x-order");

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let one_per_order = RedlockLayer::new(Redlock::in_memory(), key::header(ORDER))
        .finish_within(Duration::from_secs(60))?;

    let (_reporter, service) = tonic_health::server::health_reporter();
    let address: SocketAddr = "127.0.0.1:50051".parse()?;
    println!("grpc://{address}");
    Server::builder().layer(one_per_order).add_service(service).serve(address).await?;
    Ok(())
}
