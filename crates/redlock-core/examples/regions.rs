//! Locks over one Redis in each of three regions, with TLS, a private certificate authority and an
//! ACL user.
//!
//! `LOCKER_PASSWORD=… LOCKER_CA=ca.pem cargo run -p redlock-core --features tls-aws-lc --example regions`

use std::env;
use std::error::Error;
use std::fs;
use std::time::Duration;

use redlock_core::config::Server;
use redlock_core::{Config, Redlock};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let password = env::var("LOCKER_PASSWORD").map_err(|_| "set LOCKER_PASSWORD")?;
    let ca = fs::read(env::var("LOCKER_CA").map_err(|_| "set LOCKER_CA to a PEM file")?)?;
    let regions = ["eu-west", "us-east", "ap-south"].map(|region| {
        Server::new(format!("redis.{region}.example.com"))
            .port(6380)
            .ssl(true)
            .tls_ca(ca.clone())
            .username("locker")
            .auth(password.as_str())
    });
    let config = Config::servers(regions)
        .key_prefix("locks:")
        .ttl(Duration::from_secs(30))
        // A majority needs two regions, so the deadline has to cover the round trip to another
        // region.
        .server_deadline(Duration::from_millis(400))
        .build()?;

    let redlock = Redlock::new(config);
    match redlock.lock("invoice:4711").await {
        Ok(guard) => {
            println!("locked for {:?}", guard.remaining());
            guard.release().await;
        }
        Err(error) => {
            eprintln!("{:?}, try again in {:?}", error.kind(), error.retry_after());
            // The error has the answer of each region.
            for region in error.servers() {
                eprintln!("  {region}");
            }
        }
    }
    redlock.shutdown(Duration::from_secs(2)).await;
    Ok(())
}
