//! Runs a printed service in a process of its own, so that a test can kill it. That process is the
//! test program, which runs the same test again with [`ADDRESS`] set.

use std::env;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Child, Stdio};

use redlock_tests::{HANG, clean_command, eventually, free_port};
use tokio::net::TcpStream;

const ADDRESS: &str = "SHOP_ADDRESS";

/// Calls `serve` in a [`Process`], and otherwise runs `test`.
pub(super) fn serve_or_test(serve: fn(), test: impl Future<Output = ()>) {
    if env::var_os(ADDRESS).is_some() {
        return serve();
    }
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(test);
}

/// Returns the address on which the service of this process has to listen.
pub(super) fn address() -> String {
    env::var(ADDRESS).unwrap()
}

/// An instance of a service. Dropping it sends SIGKILL.
pub(super) struct Process {
    child: Child,
    pub(super) address: SocketAddr,
}

impl Process {
    /// Starts an instance in `folder` with these environment variables, and waits until it listens.
    pub(super) async fn start(folder: &Path, settings: &[(&str, &str)]) -> Self {
        let test = std::thread::current().name().unwrap().to_owned();
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port().unwrap()));
        let mut command = clean_command(env::current_exe().unwrap());
        command.args([&test, "--exact", "--nocapture"]).current_dir(folder).stdout(Stdio::null());
        command.env(ADDRESS, address.to_string());
        command.env("REDLOCK_KEY_PREFIX", "\"\"").env("REDLOCK_SERVER_DEADLINE", "4s");
        command.envs(settings.iter().copied());
        let mut process = Self { child: command.spawn().unwrap(), address };
        eventually(HANG, "the service listens", async || {
            assert_eq!(process.child.try_wait().unwrap(), None, "the service has exited");
            TcpStream::connect(address).await
        })
        .await;
        process
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        _ = self.child.kill();
        _ = self.child.wait();
    }
}
