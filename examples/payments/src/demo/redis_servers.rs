//! Redis servers for the locks, started by `--with-redis 3`. Nothing is stored on disk.

use std::error::Error;
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::process::Stdio;
use std::time::{Duration, Instant};

use redlock_core::config::ConfigError;
use tokio::process::{Child, Command};
use tokio::sync::Mutex;
use tokio::time::sleep;
use tower_redlock::{Config, Redlock};

const MAX_START_TIME: Duration = Duration::from_secs(30);

/// A shell script that runs a server, and kills the server when the script's standard input is
/// closed. The input is also closed if this process is killed, so no server is left behind.
const SUPERVISOR: &str = r#"
trap : HUP INT TERM PIPE
redis-server "$@" </dev/null >/dev/null 2>&1 &
read -r _
kill -9 $!
wait $!
"#;

/// A server on a port of 127.0.0.1, which ends with this process.
#[derive(Debug)]
pub(crate) struct RedisServer {
    port: u16,
    /// `None` while the server is stopped.
    supervisor: Mutex<Option<Child>>,
}

/// Starts independent servers, and waits until they vote.
pub(crate) async fn start(count: usize) -> Result<Vec<RedisServer>, Box<dyn Error>> {
    let version = Command::new("redis-server").arg("--version").output().await;
    version.map_err(|error| {
        format!("can't run redis-server: {error}. Install Redis, or leave out --with-redis")
    })?;
    let mut servers = Vec::new();
    for _ in 0..count {
        let server = RedisServer { port: free_port()?, supervisor: Mutex::default() };
        server.start().await?;
        servers.push(server);
    }
    // Provisioning skips the quarantine, which is safe because these servers have never granted a
    // lock. It fails until all of them accept connections.
    let redlock = connect(&servers)?;
    let give_up = Instant::now() + MAX_START_TIME;
    while let Err(error) = redlock.provision().await {
        if Instant::now() >= give_up {
            return Err(format!("the Redis servers did not start: {error}").into());
        }
        sleep(Duration::from_millis(50)).await;
    }
    redlock.shutdown(Duration::from_secs(1)).await;
    Ok(servers)
}

pub(crate) fn connect(servers: &[RedisServer]) -> Result<Redlock, ConfigError> {
    // ANCHOR: servers
    let urls = servers.iter().map(|server| format!("redis://127.0.0.1:{}", server.port));
    // No lock lasts longer than `max_ttl` without a renewal. A server that lost
    // its data stays in quarantine for that long, until its old locks have expired.
    let config = Config::servers(urls).key_prefix("payments:").max_ttl(Duration::from_secs(10));
    Ok(Redlock::new(config.server_deadline(Duration::from_secs(2)).build()?))
    // ANCHOR_END: servers
}

impl RedisServer {
    /// Kills the server if it runs. Its data is lost.
    pub(crate) async fn stop(&self) {
        if let Some(mut supervisor) = self.supervisor.lock().await.take() {
            // `wait` closes the standard input of the script, which then kills the server.
            supervisor.wait().await.map(drop).unwrap_or_default();
        }
    }

    /// Starts the server on its port if it is stopped.
    pub(crate) async fn start(&self) -> io::Result<()> {
        let mut supervisor = self.supervisor.lock().await;
        if supervisor.is_none() {
            let mut shell = Command::new("sh");
            shell.args(["-c", SUPERVISOR, "sh", "--bind", "127.0.0.1", "--save", "", "--port"]);
            shell.arg(self.port.to_string()).arg("--dir").arg(std::env::temp_dir());
            // The snapshot file gets a random name. With the default name, Redis would load a
            // `dump.rdb` that another program has left in the temporary folder.
            shell.arg("--dbfilename").arg(format!("none-{:x}.rdb", fastrand::u64(..)));
            // Current versions of Redis do not start if the user's locale is not installed.
            shell.env("LC_ALL", "C");
            // Discard the shell's standard error, where it would report each server that it has
            // killed.
            shell.stdin(Stdio::piped()).stderr(Stdio::null());
            // A separate process group keeps Ctrl-C from reaching the servers. The service still
            // needs them during its shutdown, to release its locks.
            #[cfg(unix)]
            shell.process_group(0);
            *supervisor = Some(shell.spawn()?);
        }
        Ok(())
    }
}

/// Returns a free port below the range that the kernel assigns to clients. A client that connects
/// to a stopped server could otherwise be assigned the port of that server.
fn free_port() -> io::Result<u16> {
    let free = |port: &u16| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok();
    let mut ports = std::iter::repeat_with(|| fastrand::u16(10_000..32_000)).take(1000);
    ports.find(free).ok_or_else(|| io::ErrorKind::AddrInUse.into())
}
