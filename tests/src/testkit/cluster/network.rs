//! Relays on the ports that the nodes announce, which can hold the traffic between some nodes back.
//!
//! Each node opens its connections from its own loopback address. So a relay knows both ends
//! of a connection. It passes those of the cluster bus on from the IP address of the caller, which
//! is how the other nodes learn that address.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};

/// The name and the password of the clients that are on the side of the nodes that are cut off.
pub(super) const CUT_OFF_USER: &str = "redlock-cut-off";

/// The last byte of the source address of node 0. Clients connect from 127.0.0.1.
const FIRST_SOURCE: u8 = 2;

pub(super) fn source_address(node: usize) -> Ipv4Addr {
    Ipv4Addr::new(127, 0, 0, FIRST_SOURCE + u8::try_from(node).expect("a small cluster"))
}

/// The relays of all nodes. They stop when this value is dropped.
#[derive(Debug, Default)]
pub(super) struct Network {
    faults: watch::Sender<Faults>,
    relays: Mutex<JoinSet<()>>,
    /// Each relay with the port on which it listens.
    ports: Mutex<Vec<(Callee, u16, AbortHandle)>>,
}

#[derive(Debug, Default)]
struct Faults {
    cut_off: Vec<usize>,
    holds_replication: bool,
    /// How often each node has got a new IP address.
    moves: HashMap<usize, u16>,
}

/// The end of a connection that has accepted it.
#[derive(Clone, Copy, Debug)]
struct Callee {
    node: usize,
    port: u16,
    is_bus: bool,
}

/// The end of a connection that has opened it.
#[derive(Clone, Copy, Debug)]
enum Caller {
    Node(usize),
    Client,
    CutOffClient,
}

impl Network {
    pub(super) fn relay_data(&self, node: usize, listener: TcpListener, port: u16) {
        self.relay(listener, Callee { node, port, is_bus: false });
    }

    pub(super) fn relay_bus(&self, node: usize, listener: TcpListener, port: u16) {
        self.relay(listener, Callee { node, port, is_bus: true });
    }

    pub(super) fn partition(&self, nodes: &[usize]) {
        self.faults.send_modify(|faults| faults.cut_off = nodes.to_vec());
    }

    pub(super) fn hold_replication(&self) {
        self.faults.send_modify(|faults| faults.holds_replication = true);
    }

    pub(super) fn heal(&self) {
        self.partition(&[]);
        self.faults.send_modify(|faults| faults.holds_replication = false);
    }

    pub(super) fn ip(&self, node: usize) -> Ipv4Addr {
        self.faults.borrow().ip(node)
    }

    /// Closes the relays of a node, and opens them on the same ports of a new IP address.
    pub(super) async fn move_node(&self, node: usize) {
        self.faults.send_modify(|faults| *faults.moves.entry(node).or_default() += 1);
        let old: Vec<_> =
            self.ports.lock().extract_if(.., |(callee, ..)| callee.node == node).collect();
        for (callee, port, relay) in old {
            relay.abort();
            let listener = TcpListener::bind((self.ip(node), port)).await;
            self.relay(listener.expect("the port is free at a new address"), callee);
        }
    }

    fn relay(&self, listener: TcpListener, callee: Callee) {
        let faults = self.faults.subscribe();
        let port = listener.local_addr().expect("a listener has an address").port();
        let relay = self.relays.lock().spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                // `accept` fails only for a caller that has already closed its connection.
                let Ok((stream, _)) = listener.accept().await else { continue };
                while connections.try_join_next().is_some() {}
                connections.spawn(carry(stream, callee, faults.clone()));
            }
        });
        self.ports.lock().push((callee, port, relay));
    }
}

impl Faults {
    fn ip(&self, node: usize) -> Ipv4Addr {
        self.moves.get(&node).map_or(Ipv4Addr::LOCALHOST, |moves| {
            let [high, low] = moves.to_be_bytes();
            Ipv4Addr::new(127, high, low, source_address(node).octets()[3])
        })
    }

    fn hold(&self, caller: Caller, callee: Callee) -> bool {
        let is_cut_off = |node| self.cut_off.contains(&node);
        match caller {
            // Only a replica connects to the announced data port of another node.
            Caller::Node(_) if self.holds_replication && !callee.is_bus => true,
            Caller::Node(node) => is_cut_off(node) != is_cut_off(callee.node),
            Caller::CutOffClient => !self.cut_off.is_empty() && !is_cut_off(callee.node),
            Caller::Client => false,
        }
    }
}

impl Caller {
    async fn of(stream: &TcpStream) -> io::Result<Self> {
        if let Some(node) = calling_node(stream)? {
            return Ok(Self::Node(node));
        }
        let mut first = [0; 256];
        let length = stream.peek(&mut first).await?;
        let is_cut_off = String::from_utf8_lossy(&first[..length]).contains(CUT_OFF_USER);
        Ok(if is_cut_off { Self::CutOffClient } else { Self::Client })
    }
}

fn calling_node(stream: &TcpStream) -> io::Result<Option<usize>> {
    let IpAddr::V4(address) = stream.peer_addr()?.ip() else { return Ok(None) };
    Ok(address.octets()[3].checked_sub(FIRST_SOURCE).map(usize::from))
}

/// Forwards one connection until it ends.
async fn carry(
    mut near: TcpStream,
    callee: Callee,
    faults: watch::Receiver<Faults>,
) -> io::Result<()> {
    let far = TcpSocket::new_v4()?;
    // In protected mode, the data port accepts only 127.0.0.1.
    if let Some(node) = calling_node(&near)?.filter(|_| callee.is_bus) {
        far.bind((faults.borrow().ip(node), 0).into())?;
    }
    let mut far = far.connect((Ipv4Addr::LOCALHOST, callee.port).into()).await?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    let caller = Caller::of(&near).await?;
    let is_open = |faults: &Faults| !faults.hold(caller, callee);
    let (from_near, to_near) = near.split();
    let (from_far, to_far) = far.split();
    let requests = pump(from_near, to_far, faults.clone(), is_open);
    tokio::try_join!(requests, pump(from_far, to_near, faults, is_open)).map(|_| ())
}

/// Forwards one direction. The end of the stream is held back like its bytes.
async fn pump(
    mut source: ReadHalf<'_>,
    mut target: WriteHalf<'_>,
    mut faults: watch::Receiver<Faults>,
    is_open: impl Fn(&Faults) -> bool,
) -> io::Result<()> {
    let mut buffer = vec![0; 16 * 1024];
    loop {
        // A failed connection ends like a closed one.
        let length = source.read(&mut buffer).await.unwrap_or(0);
        faults.wait_for(&is_open).await.map(drop).map_err(io::Error::other)?;
        if length == 0 {
            return target.shutdown().await;
        }
        target.write_all(&buffer[..length]).await?;
    }
}
