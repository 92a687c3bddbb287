//! A real HAProxy in front of a primary and its replica. It ends with the process of the test.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use tempfile::TempDir;

use super::optional::find;
use super::process::Process;
use super::server::{RedisServer, free_port};
use super::wait::{HANG, eventually};

/// One address that leads to the primary, and after a failover to the promoted replica.
#[derive(Debug)]
pub struct HaProxy {
    process: Process,
    directory: TempDir,
    address: SocketAddr,
}

impl HaProxy {
    /// Starts HAProxy with a check of each server's role. `server_options` apply to each server.
    ///
    /// The primary is marked as down after at least two seconds of silence, and stays down. The
    /// replica is marked as up at least a second after its promotion.
    ///
    /// These settings are unfit for production, because a primary that only restarts stays down too.
    pub async fn start(primary: &RedisServer, replica: &RedisServer, server_options: &str) -> Self {
        let program = find("haproxy").expect("HAProxy is installed: apt-get install -y haproxy");
        let directory = tempfile::Builder::new().prefix("redlock-haproxy-").tempdir().unwrap();
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port().unwrap()));
        let primary = primary.port();
        let replica = replica.port();
        let settings = format!(
            "listen locks
                bind {address}
                timeout connect 1m
                timeout client 1h
                timeout server 1h
                timeout check 1s
                option tcp-check
                tcp-check send info\\ replication\\r\\n
                tcp-check expect string role:master
                default-server check inter 500ms fall 2 {server_options}
                server primary 127.0.0.1:{primary} rise 1000000
                server replica 127.0.0.1:{replica} rise 3\n"
        );
        let file = directory.path().join("haproxy.cfg");
        fs::write(&file, settings).unwrap();

        let arguments = [Path::new("-db"), Path::new("-f"), &file];
        let log = directory.path().join("log");
        let process = Process::start(program.to_str().unwrap(), &arguments, &log, &[]).unwrap();
        let proxy = Self { process, directory, address };
        proxy.wait_for_log("locks/replica is DOWN").await;
        proxy
    }

    /// The URL for the configuration of a client.
    #[must_use]
    pub fn url(&self) -> String {
        format!("redis://{}/", self.address)
    }

    /// Waits until the address no longer leads to the first primary.
    pub async fn wait_until_primary_is_down(&self) {
        self.wait_for_log("locks/primary is DOWN").await;
    }

    async fn wait_for_log(&self, text: &str) {
        eventually(HANG, text, async || {
            let log = fs::read_to_string(self.directory.path().join("log")).unwrap();
            assert!(!self.process.has_exited(), "{log}");
            log.contains(text)
        })
        .await;
    }
}
