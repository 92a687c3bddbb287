//! A real `redis-server` for one test.

mod admin;
mod clock;
mod options;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redis::aio::MultiplexedConnection;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::process::Process;
use crate::{Certificates, HANG};

pub(crate) use admin::HARNESS;
pub(crate) use options::default_binary;
pub use options::{ServerOptions, StartError, free_port};

/// A `redis-server` process on a free port of 127.0.0.1, in a temporary folder.
///
/// It does not persist data. It ends when it is dropped, even if the test panics or the test
/// process is killed.
///
/// # Examples
///
/// ```
/// # use redlock_tests::RedisServer;
/// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
/// let server = RedisServer::options().password("secret").start().await;
/// let client = redis::Client::open(server.url()).unwrap();
/// let mut connection = client.get_multiplexed_async_connection().await.unwrap();
/// redis::cmd("SET").arg("a").arg(1).exec_async(&mut connection).await.unwrap();
/// assert_eq!(server.keys().await, ["a"]);
/// # });
/// ```
#[derive(Debug)]
pub struct RedisServer {
    options: ServerOptions,
    address: Address,
    state: Mutex<State>,
    dir: Arc<TempDir>,
}

/// The addresses of the server, and the certificates that clients need.
#[derive(Clone, Debug)]
struct Address {
    port: u16,
    tls_port: Option<u16>,
    certificates: Option<Certificates>,
    socket: Option<PathBuf>,
}

#[derive(Debug, Default)]
struct State {
    process: Option<Process>,
    paused: bool,
    admin: Option<Admin>,
}

#[derive(Clone)]
struct Admin(MultiplexedConnection);

impl std::fmt::Debug for Admin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Admin")
    }
}

impl RedisServer {
    /// Starts a server without a password and without TLS.
    pub async fn start() -> Self {
        Self::options().start().await
    }

    /// Options for a server that is not plain.
    pub fn options() -> ServerOptions {
        ServerOptions::default()
    }

    /// The URL for the configuration of a client, including the password. The scheme is `rediss://`
    /// if the server accepts TLS only.
    #[must_use]
    pub fn url(&self) -> String {
        if self.options.is_tls_only() {
            return self.tls_url();
        }
        format!("redis://{}127.0.0.1:{}/", self.options.credentials(), self.address.port)
    }

    /// The `rediss://` URL of a server started with TLS.
    #[must_use]
    pub fn tls_url(&self) -> String {
        let port = self.address.tls_port.expect("the server was started with TLS");
        format!("rediss://{}127.0.0.1:{port}/", self.options.credentials())
    }

    /// The `redis+unix://` URL of a server started with a Unix socket.
    #[must_use]
    pub fn unix_url(&self) -> String {
        let password = self.options.plain_password();
        let query = password.map(|password| format!("?pass={password}")).unwrap_or_default();
        format!("redis+unix://{}{query}", self.unix_path().display())
    }

    /// The Unix socket of a server started with one.
    #[must_use]
    pub fn unix_path(&self) -> &Path {
        self.address.socket.as_deref().expect("the server was started with a Unix socket")
    }

    /// The certificate authority that clients of a TLS server must trust.
    #[must_use]
    pub fn ca_pem(&self) -> &str {
        self.certificates().ca_pem()
    }

    /// The file with [`ca_pem`](Self::ca_pem), for `SSL_CERT_FILE`.
    #[must_use]
    pub fn ca_path(&self) -> &Path {
        self.certificates().ca_path()
    }

    /// The port in [`url`](Self::url): the plain one, or the TLS port if the server accepts TLS
    /// only.
    #[must_use]
    pub fn port(&self) -> u16 {
        match self.address.tls_port {
            Some(port) if self.options.is_tls_only() => port,
            _ => self.address.port,
        }
    }

    /// The process id of `redis-server` itself. Panics if the server was killed.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.state.lock().process.as_ref().expect("the server is not killed").pid()
    }

    /// Whether the server is neither killed nor paused.
    #[must_use]
    pub fn is_running(&self) -> bool {
        let state = self.state.lock();
        !state.paused && state.process.as_ref().is_some_and(|process| !process.has_exited())
    }

    /// The output of the server since its last start.
    #[must_use]
    pub fn log(&self) -> String {
        options::read_log(self.dir.path())
    }

    /// Kills the server with SIGKILL and waits for its end. Does nothing if the server has already
    /// ended.
    pub fn kill(&self) {
        let dead = std::mem::take(&mut *self.state.lock());
        drop(dead);
    }

    /// Restarts the server on the same ports, without its data. Kills it first if it still runs.
    pub async fn restart(&self) {
        self.kill();
        self.relaunch(&self.options).await;
    }

    /// Kills the server, and starts it once with these further lines in its `redis.conf`. It finds
    /// the snapshot and the append-only file that it has written.
    pub async fn restart_with(&self, lines: &str) {
        self.kill();
        let options = self.options.clone().config_file(lines);
        self.relaunch(&options).await;
    }

    /// Deletes the RDB file, which the next start would load.
    pub(crate) fn delete_snapshot(&self) {
        match std::fs::remove_file(self.dir.path().join("dump.rdb")) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                panic!("dump.rdb: {error}")
            }
            _ => {}
        }
    }

    async fn relaunch(&self, options: &ServerOptions) {
        let deadline = Instant::now() + HANG;
        let (process, admin) = loop {
            match options.launch(&self.address, self.dir.path()).await {
                Ok(started) => break started,
                // A killed server may leave a child that copies its data to a replica. It has the
                // port for a moment.
                Err(StartError::PortTaken) if Instant::now() < deadline => {
                    sleep(Duration::from_millis(5)).await;
                }
                Err(error) => panic!("{error}"),
            }
        };
        *self.state.lock() =
            State { process: Some(process), paused: false, admin: Some(Admin(admin)) };
    }

    /// Sets the wall clock of a server that was started with `own_clock`, in milliseconds ahead of
    /// the right time. A negative number sets it back. The difference survives restarts.
    pub fn set_clock(&self, ahead_millis: i64) {
        assert!(self.options.has_own_clock(), "the server was started with a clock of its own");
        clock::set(self.dir.path(), ahead_millis).expect("the file of the clock can be written");
    }

    /// Kills the server, cuts up to this many bytes off the end of its append-only file, and
    /// restarts it with the rest. `CONFIG SET appendonly yes` must have been run before. The
    /// restarted server does not persist data.
    pub async fn restart_torn(&self, bytes: u64) {
        self.kill();
        options::tear(self.dir.path(), bytes).expect("the append-only file can be cut");
        self.relaunch(&self.options.clone().config("appendonly", "yes")).await;
        let mut stop = redis::cmd("CONFIG");
        stop.arg("SET").arg("appendonly").arg("no");
        let deadline = Instant::now() + HANG;
        while let Err(error) = self.try_ask::<()>(&stop).await {
            assert!(Instant::now() < deadline, "the server has not loaded its file: {error}");
            sleep(Duration::from_millis(5)).await;
        }
        options::remove_append_only(self.dir.path()).expect("the append-only file can be removed");
    }

    /// Stops the process (SIGSTOP). It keeps its connections and its data, and answers nothing.
    pub fn pause(&self) {
        let mut state = self.state.lock();
        state.process.as_ref().expect("the server is not killed").pause();
        state.paused = true;
    }

    /// Resumes a paused server (SIGCONT).
    pub fn resume(&self) {
        let mut state = self.state.lock();
        state.process.as_ref().expect("the server is not killed").resume();
        state.paused = false;
    }

    /// The certificates of a server started with TLS. Clients may use the one of the server as
    /// their own.
    #[must_use]
    pub fn certificates(&self) -> &Certificates {
        self.address.certificates.as_ref().expect("the server was started with TLS")
    }
}
