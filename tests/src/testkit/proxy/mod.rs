//! A network between a client and one server that fails on demand.

mod pump;

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use self::pump::{Counts, Flow, Treatment};
use super::server::free_port;
use crate::{HANG, Postgres, RedisServer, eventually};

/// A TCP proxy on its own port. By default it forwards everything. It stops when it is
/// dropped.
///
/// It does only what a network can do. The bytes of a connection arrive late but in order, or they
/// are lost. A connection that lost bytes never carries another one, and is closed when the traffic
/// flows again.
#[derive(Debug)]
pub struct Proxy {
    url: String,
    address: SocketAddrV4,
    /// Connections go to each of these servers in turn.
    upstreams: Arc<Mutex<Vec<Upstream>>>,
    flow: watch::Sender<Flow>,
    counts: Arc<Counts>,
    connections: Arc<Mutex<JoinSet<()>>>,
    acceptor: Mutex<Option<JoinHandle<()>>>,
}

/// The address of a server behind the proxy.
#[derive(Clone, Debug)]
enum Upstream {
    /// A port of 127.0.0.1.
    Port(u16),
    Socket(PathBuf),
}

impl Proxy {
    /// Starts a proxy for a port of 127.0.0.1.
    pub async fn start(upstream_port: u16) -> Self {
        let (listener, port) = listen_on_a_free_port().await;
        Self::listening(
            listener,
            SocketAddrV4::new(Ipv4Addr::LOCALHOST, port),
            Upstream::Port(upstream_port),
        )
    }

    /// Starts a proxy for a port of 127.0.0.1 at another address of this machine.
    pub async fn start_at((ip, port): (Ipv4Addr, u16), upstream_port: u16) -> Self {
        let address = SocketAddrV4::new(ip, port);
        Self::listening(
            TcpListener::bind(address).await.expect("a free address"),
            address,
            Upstream::Port(upstream_port),
        )
    }

    fn listening(listener: TcpListener, address: SocketAddrV4, upstream: Upstream) -> Self {
        let proxy = Self {
            url: format!("redis://{address}/"),
            address,
            upstreams: Arc::new(Mutex::new(vec![upstream])),
            flow: watch::Sender::new(Flow::default()),
            counts: Arc::default(),
            connections: Arc::default(),
            acceptor: Mutex::default(),
        };
        *proxy.acceptor.lock() = Some(proxy.spawn_acceptor(listener));
        proxy
    }

    /// Starts a proxy for a server. The URL keeps the scheme and the password of the server.
    pub async fn in_front_of(server: &RedisServer) -> Self {
        let mut proxy = Self::start(server.port()).await;
        let of_server = format!(":{}/", server.port());
        let own = format!(":{}/", proxy.port());
        proxy.url = server.url().replace(&of_server, &own);
        proxy
    }

    /// Starts a proxy for a PostgreSQL server without TLS. The URL names the database `postgres`.
    pub async fn in_front_of_postgres(server: &Postgres) -> Self {
        let (listener, port) = listen_on_a_free_port().await;
        let address = SocketAddrV4::new(Ipv4Addr::LOCALHOST, port);
        let mut proxy = Self::listening(listener, address, Upstream::Socket(server.socket()));
        proxy.url = format!("postgres://redlock@{address}/postgres?sslmode=disable");
        proxy
    }

    /// The URL for the configuration of a client.
    #[must_use]
    pub fn url(&self) -> String {
        self.url.clone()
    }

    /// The port of the proxy.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.address.port()
    }

    /// Closes the connection to the server as soon as the client closes its own, and drops the
    /// bytes in flight. By default the server still receives them, however long the client has been
    /// gone.
    #[must_use]
    pub fn severing(self) -> Self {
        self.flow.send_modify(|flow| flow.severs = true);
        self
    }

    /// Forwards everything again: delivers held bytes, closes connections that lost bytes, and
    /// removes the delays.
    pub fn pass(&self) {
        self.flow.send_modify(|flow| *flow = Flow { severs: flow.severs, ..Flow::default() });
    }

    /// Holds requests on the connections that are open now. Later connections are not affected.
    pub fn hold_open_connections(&self) {
        let until = self.counts.accepted.load(Ordering::SeqCst);
        self.flow.send_modify(|flow| flow.requests = Treatment::HoldBelow(until));
    }

    /// Delivers held bytes, and stops holding.
    pub fn release(&self) {
        self.flow.send_modify(|flow| {
            for treatment in [&mut flow.requests, &mut flow.replies] {
                if matches!(treatment, Treatment::HoldBelow(_)) {
                    *treatment = Treatment::Pass;
                }
            }
        });
    }

    /// Drops the replies of the server. The server still receives and runs the requests.
    pub fn drop_replies(&self) {
        self.flow.send_modify(|flow| flow.replies = Treatment::Drop);
    }

    /// Drops everything in both directions. Connections stay open, and new ones are accepted.
    pub fn blackhole(&self) {
        self.flow.send_modify(|flow| {
            flow.requests = Treatment::Drop;
            flow.replies = Treatment::Drop;
        });
    }

    /// Accepts new connections at once, but forwards nothing of them for this time.
    pub fn delay_handshakes(&self, delay: Duration) {
        self.flow.send_modify(|flow| flow.handshake_delay = delay);
    }

    /// Delays the requests of clients. The throughput stays the same.
    pub fn delay_requests(&self, delay: Duration) {
        self.flow.send_modify(|flow| flow.request_delay = delay);
    }

    /// Delays the replies of the server. The throughput stays the same.
    pub fn delay_replies(&self, delay: Duration) {
        self.flow.send_modify(|flow| flow.reply_delay = delay);
    }

    /// Closes all connections and drops the bytes in flight. New connections are accepted.
    pub async fn cut(&self) {
        let mut connections = std::mem::take(&mut *self.connections.lock());
        connections.shutdown().await;
    }

    /// Sends new connections to these servers in turn, like a load balancer. Open ones are closed.
    pub async fn lead_to(&self, servers: &[&RedisServer]) {
        self.lead_new_connections_to(servers);
        self.cut().await;
    }

    /// Sends new connections to these servers in turn, as a name does that was moved. Open ones
    /// stay.
    pub fn lead_new_connections_to(&self, servers: &[&RedisServer]) {
        *self.upstreams.lock() =
            servers.iter().map(|server| Upstream::Port(server.port())).collect();
    }

    /// Sends new connections to these ports of 127.0.0.1 in turn.
    pub fn lead_new_connections_to_ports(&self, ports: &[u16]) {
        *self.upstreams.lock() = ports.iter().copied().map(Upstream::Port).collect();
    }

    /// Stops listening: new connections are refused, and open ones continue.
    pub async fn refuse(&self) {
        let acceptor = self.acceptor.lock().take();
        if let Some(acceptor) = acceptor {
            acceptor.abort();
            let _ = acceptor.await;
        }
    }

    /// Listens again after [`refuse`](Self::refuse).
    pub async fn accept(&self) {
        self.refuse().await;
        let listener =
            eventually(HANG, "the proxy's port", async || TcpListener::bind(self.address).await)
                .await;
        *self.acceptor.lock() = Some(self.spawn_acceptor(listener));
    }

    /// The number of connections so far.
    #[must_use]
    pub fn accepted(&self) -> u64 {
        self.counts.accepted.load(Ordering::SeqCst)
    }

    /// The number of open connections.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.counts.open.load(Ordering::SeqCst)
    }

    /// The number of held or delayed request bytes.
    #[must_use]
    pub fn held_requests(&self) -> usize {
        self.counts.held_requests.load(Ordering::SeqCst)
    }

    /// The number of dropped reply bytes so far.
    #[must_use]
    pub fn dropped_replies(&self) -> usize {
        self.counts.dropped_replies.load(Ordering::SeqCst)
    }

    fn spawn_acceptor(&self, listener: TcpListener) -> JoinHandle<()> {
        let counts = Arc::clone(&self.counts);
        let flow = self.flow.subscribe();
        let connections = Arc::clone(&self.connections);
        let upstreams = Arc::clone(&self.upstreams);
        tokio::spawn(async move {
            loop {
                // `accept` fails only for a client that has already closed its connection.
                let Ok((client, _)) = listener.accept().await else { continue };
                let number = counts.accepted.fetch_add(1, Ordering::SeqCst);
                let open = Open::count(&counts);
                let flow = flow.clone();
                let upstream = {
                    let upstreams = upstreams.lock();
                    upstreams[number as usize % upstreams.len()].clone()
                };
                let mut connections = connections.lock();
                while connections.try_join_next().is_some() {}
                let delay = flow.borrow().handshake_delay;
                connections.spawn(async move {
                    if !delay.is_zero() {
                        tokio::time::sleep(delay).await;
                    }
                    match upstream {
                        Upstream::Port(port) => {
                            let connecting = TcpStream::connect((Ipv4Addr::LOCALHOST, port));
                            let Ok(server) = connecting.await else { return };
                            // Without TCP_NODELAY only the timing would suffer.
                            let _ = server.set_nodelay(true);
                            pump::run(number, client, server, flow, &open.0).await;
                        }
                        Upstream::Socket(path) => {
                            let Ok(server) = UnixStream::connect(path).await else { return };
                            pump::run(number, client, server, flow, &open.0).await;
                        }
                    }
                });
            }
        })
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        if let Some(acceptor) = self.acceptor.get_mut() {
            acceptor.abort();
        }
        self.connections.lock().abort_all();
    }
}

/// Counts a connection as open while its task exists.
struct Open(Arc<Counts>);

impl Open {
    fn count(counts: &Arc<Counts>) -> Self {
        counts.open.fetch_add(1, Ordering::SeqCst);
        Self(Arc::clone(counts))
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::SeqCst);
    }
}

pub(super) async fn listen_on_a_free_port() -> (TcpListener, u16) {
    eventually(HANG, "a free port", async || {
        let port = free_port()?;
        Ok::<_, io::Error>((TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?, port))
    })
    .await
}
