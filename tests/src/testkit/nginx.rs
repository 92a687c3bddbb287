//! A real nginx in front of instances of a service. It ends with the process of the test.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use tempfile::TempDir;
use tokio::net::TcpStream;

use super::optional::find;
use super::process::Process;
use super::server::free_port;
use super::wait::{HANG, eventually};

/// A reverse proxy on a free port.
#[derive(Debug)]
pub struct Nginx {
    _process: Process,
    directory: TempDir,
    address: SocketAddr,
}

impl Nginx {
    /// Starts nginx with its default proxy settings, or with `keepalive` to the instances.
    pub async fn start(instances: &[SocketAddr], keepalive: bool) -> Self {
        let program = find("nginx").expect("nginx is installed: apt-get install -y nginx");
        let directory = tempfile::Builder::new().prefix("redlock-nginx-").tempdir().unwrap();
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port().unwrap()));
        let servers: String = instances.iter().map(|one| format!("server {one}; ")).collect();
        let (pool, protocol) = if keepalive {
            ("keepalive 16;", "proxy_http_version 1.1; proxy_set_header Connection '';")
        } else {
            ("", "")
        };
        // Only root may write to the default folders.
        let folders = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
        let folders = folders.map(|name| format!("{name}_temp_path {name}; ")).concat();
        let settings = format!(
            "daemon off; master_process off; pid pid; error_log stderr; events {{}}
            http {{
                access_log off; {folders}
                upstream service {{ {servers} {pool} }}
                server {{
                    listen {address};
                    location / {{ proxy_pass http://service; {protocol} }}
                }}
            }}"
        );
        let file = directory.path().join("nginx.conf");
        let log = directory.path().join("log");
        fs::write(&file, settings).unwrap();
        let arguments = [Path::new("-p"), directory.path(), Path::new("-c"), &file];
        let process = Process::start(program.to_str().unwrap(), &arguments, &log, &[]).unwrap();
        eventually(HANG, "nginx listens", async || {
            assert!(!process.has_exited(), "{}", fs::read_to_string(&log).unwrap());
            TcpStream::connect(address).await
        })
        .await;
        Self { _process: process, directory, address }
    }

    /// The address for clients.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The errors that nginx has logged.
    #[must_use]
    pub fn errors(&self) -> String {
        fs::read_to_string(self.directory.path().join("log")).unwrap()
    }
}
