//! The options of a server, and its start.

use std::fmt::{self, Write as _};
use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use redis::aio::MultiplexedConnection;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::time::{Instant, sleep};

use super::{Address, Admin, RedisServer, State, admin, clock};
use crate::testkit::optional::not_found;
use crate::testkit::process::Process;
use crate::{Certificates, HANG};

/// Settings of a `redis.conf` that depend on the machine.
const PLACES: [&str; 9] = [
    "bind",
    "port",
    "dir",
    "aclfile",
    "include",
    "tls-port",
    "tls-cert-file",
    "tls-key-file",
    "tls-ca-cert-file",
];

/// With this setting on, a node of a cluster refuses to start without TLS on the cluster bus. Servers
/// that lack the setting refuse a file that names it, so it is turned off only after such a refusal.
/// That exposes nothing, because the nodes listen on loopback addresses.
const BUS_PROTECTION: &str = "cluster-bus-port-protected-mode";

/// Options of a [`RedisServer`].
#[derive(Clone, Default)]
#[must_use = "options do nothing until `start` is called"]
pub struct ServerOptions {
    binary: Option<String>,
    port: Option<u16>,
    password: Option<String>,
    tls: Tls,
    certificates: Option<Certificates>,
    unix_socket: bool,
    own_clock: bool,
    data: Option<PathBuf>,
    lines: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Tls {
    #[default]
    Off,
    Only,
    AndPlain,
}

impl ServerOptions {
    /// Sets the password of the default user (`requirepass`).
    pub fn password(mut self, password: &str) -> Self {
        self.password = Some(password.to_owned());
        self
    }

    /// Adds an ACL line: `user bob on >secret ~* +@all`, or `user default off`.
    pub fn acl(mut self, line: &str) -> Self {
        assert!(line.starts_with("user "), "an ACL line starts with `user `, not {line:?}");
        self.lines.push(line.to_owned());
        self
    }

    /// Accepts connections with TLS only.
    pub fn tls_only(mut self) -> Self {
        self.tls = Tls::Only;
        self
    }

    /// Accepts connections with TLS on a second port.
    pub fn tls_and_plain(mut self) -> Self {
        self.tls = Tls::AndPlain;
        self
    }

    /// Uses these certificates for TLS instead of new ones.
    pub(crate) fn certificates(mut self, certificates: Certificates) -> Self {
        self.certificates = Some(certificates);
        self
    }

    /// Also listens on a Unix socket.
    pub fn unix_socket(mut self) -> Self {
        self.unix_socket = true;
        self
    }

    /// Gives the server a separate wall clock: see [`RedisServer::set_clock`].
    pub fn own_clock(mut self) -> Self {
        self.own_clock = true;
        self
    }

    /// Sets the memory limit in bytes and the policy at the limit: `noeviction`, `allkeys-lru`, …
    pub fn maxmemory(self, bytes: u64, policy: &str) -> Self {
        self.config("maxmemory", &bytes.to_string()).config("maxmemory-policy", policy)
    }

    /// Adds any other line of `redis.conf`.
    pub fn config(mut self, name: &str, value: &str) -> Self {
        self.lines.push(format!("{name} {value}"));
        self
    }

    /// Adds the lines of a `redis.conf`, without those that name a port, an address or a file.
    pub fn config_file(self, text: &str) -> Self {
        let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        let lines = lines
            .map(|line| line.split_once(' ').unwrap_or_else(|| panic!("{line:?} has no value")))
            .filter(|(name, _)| !PLACES.contains(name));
        lines.fold(self, |options, (name, value)| options.config(name, value))
    }

    /// Adds the users of an ACL file, without the default user, which the test kit configures.
    pub fn acl_file(self, text: &str) -> Self {
        let users = text.lines().filter(|line| !line.starts_with("user default"));
        users.fold(self, Self::acl)
    }

    /// Uses this port instead of a free one.
    pub fn port(mut self, port: u16) -> Self {
        self.port = Some(port);
        self
    }

    /// Starts another binary, by name or path: `valkey-server`. The default is the environment
    /// variable `REDLOCK_TEST_SERVER`, or else `redis-server`.
    pub fn binary(mut self, binary: &str) -> Self {
        self.binary = Some(binary.to_owned());
        self
    }

    /// Starts the server with a copy of this RDB file.
    pub fn data(mut self, file: impl Into<PathBuf>) -> Self {
        self.data = Some(file.into());
        self
    }

    /// Starts the server and waits up to 30 s for its first answer. Panics if there is none.
    pub async fn start(self) -> RedisServer {
        self.try_start().await.unwrap_or_else(|error| panic!("{error}"))
    }

    /// Starts the server and waits up to 30 s for its first answer.
    ///
    /// # Errors
    ///
    /// If there is none. The error contains the output of the server.
    pub async fn try_start(mut self) -> Result<RedisServer, StartError> {
        let dir = tempfile::Builder::new().prefix("redlock-").tempdir()?;
        let certificates = match (self.tls, &self.certificates) {
            (Tls::Off, _) => None,
            (_, Some(shared)) => Some(shared.clone()),
            (_, None) => Some(Certificates::create_in(dir.path())?),
        };
        if self.own_clock {
            clock::build(dir.path())?;
        }
        if let Some(data) = &self.data {
            std::fs::write(dir.path().join("dump.rdb"), std::fs::read(data)?)?;
        }
        let deadline = Instant::now() + HANG;
        loop {
            let address = Address {
                port: self.port.map_or_else(free_port, Ok)?,
                tls_port: certificates.as_ref().map(|_| free_port()).transpose()?,
                certificates: certificates.clone(),
                socket: self.unix_socket.then(|| dir.path().join("redis.sock")),
            };
            match self.launch(&address, dir.path()).await {
                Ok((process, admin)) => {
                    let state =
                        State { process: Some(process), paused: false, admin: Some(Admin(admin)) };
                    let state = Mutex::new(state);
                    let dir = Arc::new(dir);
                    return Ok(RedisServer { options: self, address, state, dir });
                }
                // Another process took the port first.
                Err(StartError::PortTaken) if Instant::now() < deadline => {}
                Err(StartError::NotReady { log, .. })
                    if self.is_stopped_by_bus_protection(&log) =>
                {
                    self = self.config(BUS_PROTECTION, "no");
                }
                Err(error) => return Err(error),
            }
        }
    }

    fn is_stopped_by_bus_protection(&self, log: &str) -> bool {
        let is_configured = self.lines.iter().any(|line| line.starts_with(BUS_PROTECTION));
        !is_configured && log.contains(BUS_PROTECTION)
    }

    /// Starts the server once on a known address. A port that is in use may still belong to the
    /// previous process of this server, so the caller may try again.
    pub(super) async fn launch(
        &self,
        address: &Address,
        dir: &Path,
    ) -> Result<(Process, MultiplexedConnection), StartError> {
        let config = dir.join("redis.conf");
        std::fs::write(&config, self.redis_conf(address, dir))?;
        let binary = self.binary.clone().unwrap_or_else(default_binary);
        let environment = if self.own_clock { clock::environment(dir) } else { Vec::new() };
        let environment: Vec<_> =
            environment.iter().map(|(name, path)| (*name, path.as_path())).collect();
        let process = Process::start(&binary, &[&config], &dir.join("log"), &environment).map_err(
            |error| match error.kind() {
                io::ErrorKind::NotFound => StartError::NotInstalled(binary.clone()),
                _ => error.into(),
            },
        )?;
        let deadline = Instant::now() + HANG;
        loop {
            let problem = match admin::connect(self, address).await {
                Ok(mut admin) => match admin::process_id(&mut admin).await {
                    Ok(pid) if pid == process.pid() => match admin::has_loaded(&mut admin).await {
                        Ok(()) => return Ok((process, admin)),
                        Err(error) => error.to_string(),
                    },
                    Ok(_) => "another server has its port".to_owned(),
                    Err(error) => error.to_string(),
                },
                Err(error) => error.to_string(),
            };
            let log = read_log(dir);
            if log.contains("Address already in use") {
                return Err(StartError::PortTaken);
            }
            if process.has_exited() || Instant::now() >= deadline {
                return Err(StartError::NotReady { problem, log });
            }
            sleep(std::time::Duration::from_millis(5)).await;
        }
    }

    fn redis_conf(&self, address: &Address, dir: &Path) -> String {
        let mut conf = String::from(
            "bind 127.0.0.1\nsave \"\"\nappendonly no\nloglevel warning\ndaemonize no\n",
        );
        let mut line = |name: &str, value: &dyn fmt::Display| {
            writeln!(conf, "{name} {value}").expect("writing to a string succeeds");
        };
        line("dir", &dir.display());
        line("port", &if self.is_tls_only() { 0 } else { address.port });
        line("user", &admin::ACL);
        if let (Some(port), Some(certificates)) = (address.tls_port, &address.certificates) {
            line("tls-port", &port);
            line("tls-cert-file", &certificates.cert_path().display());
            line("tls-key-file", &certificates.key_path().display());
            line("tls-ca-cert-file", &certificates.ca_path().display());
            line("tls-auth-clients", &"no");
        }
        if let Some(socket) = &address.socket {
            line("unixsocket", &socket.display());
        }
        if let Some(password) = &self.password {
            line("requirepass", password);
        }
        conf + &self.lines.join("\n") + "\n"
    }

    pub(super) fn has_own_clock(&self) -> bool {
        self.own_clock
    }

    pub(super) fn is_tls_only(&self) -> bool {
        self.tls == Tls::Only
    }

    pub(super) fn plain_password(&self) -> Option<&str> {
        self.password.as_deref()
    }

    /// The part of a URL before the host.
    pub(super) fn credentials(&self) -> String {
        self.password.as_ref().map(|password| format!(":{password}@")).unwrap_or_default()
    }
}

/// Leaves out the configuration lines, because they may contain passwords.
impl fmt::Debug for ServerOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerOptions")
            .field("port", &self.port)
            .field("tls", &self.tls)
            .field("unix_socket", &self.unix_socket)
            .finish_non_exhaustive()
    }
}

/// Why a server did not start.
#[derive(Debug)]
pub enum StartError {
    /// The binary does not exist.
    NotInstalled(String),
    /// Another process listens on the port.
    PortTaken,
    /// The server did not answer, or it ended.
    NotReady {
        /// The last error.
        problem: String,
        /// The output of the server.
        log: String,
    },
    /// A file could not be written, or the process could not be started.
    Io(io::Error),
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotInstalled(binary) => f.write_str(&not_found(binary)),
            Self::PortTaken => f.write_str("the port of the Redis server is taken"),
            Self::NotReady { problem, log } => {
                write!(f, "the Redis server did not start: {problem}\nIts log:\n{log}")
            }
            Self::Io(error) => write!(f, "the Redis server could not be started: {error}"),
        }
    }
}

impl std::error::Error for StartError {}

impl From<io::Error> for StartError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

pub(crate) fn default_binary() -> String {
    std::env::var("REDLOCK_TEST_SERVER").unwrap_or_else(|_| "redis-server".to_owned())
}

pub(super) fn read_log(dir: &Path) -> String {
    std::fs::read_to_string(dir.join("log")).unwrap_or_default()
}

const APPEND_ONLY: &str = "appendonlydir";

/// Cuts the end off the latest append-only file.
pub(super) fn tear(dir: &Path, bytes: u64) -> io::Result<()> {
    for file in std::fs::read_dir(dir.join(APPEND_ONLY))? {
        let path = file?.path();
        if path.to_string_lossy().ends_with(".incr.aof") {
            let file = File::options().write(true).open(path)?;
            file.set_len(file.metadata()?.len().saturating_sub(bytes))?;
        }
    }
    Ok(())
}

pub(super) fn remove_append_only(dir: &Path) -> io::Result<()> {
    std::fs::remove_dir_all(dir.join(APPEND_ONLY))
}

/// A free port below the range that the kernel uses for outgoing connections.
///
/// With a port in that range, a client that retries to reach a killed server could be assigned that
/// same port. It would then connect to itself and block the restart of the server. While this
/// process runs, no process gets the port again, because a killed server needs its own.
///
/// # Errors
///
/// When it finds none.
pub fn free_port() -> io::Result<u16> {
    /// Under `cargo test`, one process needs thousands of ports, too many for an open file each.
    const BLOCK: u16 = 16;
    // A UDP socket on the first port of a block reserves the block among all processes that call
    // this function.
    static RESERVATIONS: Mutex<Vec<UdpSocket>> = Mutex::new(Vec::new());
    static UNUSED: Mutex<Vec<u16>> = Mutex::new(Vec::new());
    // Eight tests of clusters have more than the usual limit of 1,024 files open.
    let files = getrlimit(Resource::Nofile);
    let _raised = setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files });
    let mut unused = UNUSED.lock();
    for _ in 0..1000 {
        if let Some(port) = unused.pop() {
            if TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok() {
                return Ok(port);
            }
            continue;
        }
        let first = fastrand::u16(10_000 / BLOCK..32_000 / BLOCK) * BLOCK;
        if let Ok(reservation) = UdpSocket::bind((Ipv4Addr::LOCALHOST, first)) {
            RESERVATIONS.lock().push(reservation);
            unused.extend(first..first + BLOCK);
            fastrand::shuffle(&mut unused);
        }
    }
    Err(io::Error::new(io::ErrorKind::AddrInUse, "found no free port between 10000 and 32000"))
}
