//! TLS servers for tests outside of the workspace.
//!
//! The test kit of the workspace would enable features of redlock-core and rustls. `openssl`
//! creates the certificates, because a crate for that would add a crypto provider.

#[path = "../../src/testkit/environment.rs"]
mod environment;
#[allow(dead_code, reason = "the test kit of the workspace uses more of it")]
#[path = "../../src/testkit/postgres.rs"]
pub mod postgres;
#[path = "../../src/testkit/wait.rs"]
pub mod wait;

mod certificates;
mod redis;

use std::io;
use std::net::TcpListener;

pub use certificates::Certificates;
use environment::clean_command;
pub use redis::Redis;
pub use wait::HANG;

/// Runs a future on the present thread.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(future)
}

fn free_port() -> io::Result<u16> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?.port())
}
