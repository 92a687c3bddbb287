//! A Redis server that accepts connections with and without TLS.

use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use redlock_core::config::Server;
use tempfile::TempDir;

use crate::{Certificates, HANG, free_port};

/// A server that ends when it is dropped.
#[derive(Debug)]
pub struct Redis {
    port: u16,
    tls_port: u16,
    certificates: Certificates,
    process: Child,
    _folder: TempDir,
}

impl Redis {
    /// Starts a server and waits until it accepts connections. Panics if it does not within `HANG`.
    pub fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let certificates = Certificates::create_in(folder.path());
        let port = free_port().unwrap();
        let tls_port = free_port().unwrap();
        let process = Command::new("redis-server")
            .env("LC_ALL", "C")
            .args(["--bind", "127.0.0.1", "--save", "", "--tls-auth-clients", "no"])
            .args(["--port", &port.to_string(), "--tls-port", &tls_port.to_string()])
            .args(["--dir".as_ref(), folder.path().as_os_str()])
            .args(["--tls-ca-cert-file".as_ref(), certificates.authority().as_os_str()])
            .args(["--tls-cert-file".as_ref(), certificates.certificate().as_os_str()])
            .args(["--tls-key-file".as_ref(), certificates.key().as_os_str()])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .expect("redis-server is installed, for example by scripts/test");
        let started = Self { port, tls_port, certificates, process, _folder: folder };
        let deadline = Instant::now() + HANG;
        while TcpStream::connect(("127.0.0.1", tls_port)).is_err() {
            assert!(Instant::now() < deadline, "redis-server takes no connections");
            sleep(Duration::from_millis(5));
        }
        started
    }

    /// The URL of the server without TLS.
    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}/", self.port)
    }

    /// The server without TLS.
    pub fn plain(&self) -> Server {
        self.url().into()
    }

    /// The server with TLS and its certificate authority.
    pub fn tls(&self) -> Server {
        let server: Server = format!("rediss://localhost:{}/", self.tls_port).into();
        server.tls_ca(self.certificates.authority_pem())
    }

    /// The server with TLS and the authorities of the system, which do not include its own.
    pub fn tls_by_the_system(&self) -> Server {
        format!("rediss://localhost:{}/", self.tls_port).into()
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
