//! One connection through the proxy, with a queue in each direction.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

/// The most chunks in flight in one direction. A full queue blocks the sender, like a full TCP
/// window.
const QUEUE: usize = 1024;

/// The present treatment of the traffic.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Flow {
    pub(super) requests: Treatment,
    pub(super) replies: Treatment,
    pub(super) handshake_delay: Duration,
    pub(super) request_delay: Duration,
    pub(super) reply_delay: Duration,
    /// Whether closing the connection of the client closes the one to the server and drops the
    /// bytes in flight.
    pub(super) severs: bool,
}

/// The treatment of one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum Treatment {
    #[default]
    Pass,
    /// Holds connections with a smaller number. The others pass.
    HoldBelow(u64),
    Drop,
}

/// Counters that tests wait for instead of sleeping.
#[derive(Debug, Default)]
pub(super) struct Counts {
    pub(super) open: AtomicUsize,
    pub(super) accepted: AtomicU64,
    pub(super) held_requests: AtomicUsize,
    pub(super) held_replies: AtomicUsize,
    pub(super) dropped_replies: AtomicUsize,
}

/// The connection lost bytes and must be closed.
struct Broken;

/// Forwards both directions until both have ended.
///
/// One direction may end long before the other: the server still receives held requests of a client
/// that has disconnected.
pub(super) async fn run(
    number: u64,
    client: TcpStream,
    server: impl AsyncRead + AsyncWrite,
    flow: watch::Receiver<Flow>,
    counts: &Counts,
) {
    // Without TCP_NODELAY only the timing would suffer.
    let _ = client.set_nodelay(true);
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = tokio::io::split(server);
    let lost_requests = AtomicUsize::new(0);
    let requests = Direction {
        number,
        flow: flow.clone(),
        treatment: |flow| flow.requests,
        delay: |flow| flow.request_delay,
        severs: |flow| flow.severs,
        waiting: &counts.held_requests,
        lost: &lost_requests,
    };
    let replies = Direction {
        number,
        flow,
        treatment: |flow| flow.replies,
        delay: |flow| flow.reply_delay,
        severs: |_| false,
        waiting: &counts.held_replies,
        lost: &counts.dropped_replies,
    };
    // The first broken direction ends the other one, and both sockets are closed.
    let _ = tokio::try_join!(
        requests.carry(from_client, to_server),
        replies.carry(from_server, to_client)
    );
}

struct Direction<'a> {
    number: u64,
    flow: watch::Receiver<Flow>,
    treatment: fn(&Flow) -> Treatment,
    delay: fn(&Flow) -> Duration,
    severs: fn(&Flow) -> bool,
    waiting: &'a AtomicUsize,
    lost: &'a AtomicUsize,
}

/// Bytes in flight, which count as waiting until they are delivered or dropped. An empty chunk is
/// the end of the stream, which must not overtake earlier chunks.
struct Chunk<'a> {
    due: Instant,
    bytes: Vec<u8>,
    waiting: &'a AtomicUsize,
}

impl<'a> Chunk<'a> {
    fn new(due: Instant, bytes: &[u8], waiting: &'a AtomicUsize) -> Self {
        waiting.fetch_add(bytes.len(), Ordering::SeqCst);
        Self { due, bytes: bytes.to_vec(), waiting }
    }
}

impl Drop for Chunk<'_> {
    fn drop(&mut self) {
        self.waiting.fetch_sub(self.bytes.len(), Ordering::SeqCst);
    }
}

impl Direction<'_> {
    async fn carry(
        self,
        source: impl AsyncRead + Unpin,
        target: impl AsyncWrite + Unpin,
    ) -> Result<(), Broken> {
        let (sender, receiver) = mpsc::channel(QUEUE);
        let Self { number, flow, treatment, delay, severs, waiting, lost } = self;
        let read = async {
            read(source, sender, flow.clone(), delay, waiting).await;
            if severs(&flow.borrow()) { Err(Broken) } else { Ok(()) }
        };
        let gate = Gate { number, flow: flow.clone(), treatment };
        tokio::try_join!(read, write(target, receiver, gate, lost)).map(|_| ())
    }
}

async fn read<'a>(
    mut source: impl AsyncRead + Unpin,
    sender: mpsc::Sender<Chunk<'a>>,
    flow: watch::Receiver<Flow>,
    delay: fn(&Flow) -> Duration,
    waiting: &'a AtomicUsize,
) {
    let mut buffer = vec![0; 16 * 1024];
    let mut due = Instant::now();
    loop {
        // A failed connection ends like a closed one.
        let length = source.read(&mut buffer).await.unwrap_or(0);
        // A shorter delay must not let this chunk overtake the previous one.
        due = due.max(Instant::now() + delay(&flow.borrow()));
        let chunk = Chunk::new(due, &buffer[..length], waiting);
        if sender.send(chunk).await.is_err() || length == 0 {
            return;
        }
    }
}

async fn write(
    mut target: impl AsyncWrite + Unpin,
    mut receiver: mpsc::Receiver<Chunk<'_>>,
    mut gate: Gate,
    lost: &AtomicUsize,
) -> Result<(), Broken> {
    while let Some(chunk) = receiver.recv().await {
        sleep_until(chunk.due).await;
        if gate.opens().await == Treatment::Drop {
            lost.fetch_add(chunk.bytes.len(), Ordering::SeqCst);
            drop(chunk);
            return drop_rest(receiver, gate, lost).await;
        }
        if chunk.bytes.is_empty() {
            break;
        }
        if target.write_all(&chunk.bytes).await.is_err() {
            break;
        }
    }
    let _ = target.shutdown().await;
    Ok(())
}

/// Drops the remaining bytes. Nothing may follow lost bytes, even after the traffic flows again.
async fn drop_rest(
    mut receiver: mpsc::Receiver<Chunk<'_>>,
    mut gate: Gate,
    lost: &AtomicUsize,
) -> Result<(), Broken> {
    let drop_rest = async {
        while let Some(chunk) = receiver.recv().await {
            lost.fetch_add(chunk.bytes.len(), Ordering::SeqCst);
        }
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = drop_rest => Ok(()),
        () = gate.stops_dropping() => Err(Broken),
    }
}

/// Lets the chunks of one direction pass, or holds them.
struct Gate {
    number: u64,
    flow: watch::Receiver<Flow>,
    treatment: fn(&Flow) -> Treatment,
}

impl Gate {
    /// Waits while the connection is held, and returns whether its bytes pass or are dropped. Bytes
    /// are dropped if the proxy itself is gone, because its connections are being closed.
    async fn opens(&mut self) -> Treatment {
        let number = self.number;
        let treatment = self.treatment;
        let opened = self.flow.wait_for(|flow| match treatment(flow) {
            Treatment::Pass | Treatment::Drop => true,
            Treatment::HoldBelow(limit) => number >= limit,
        });
        opened.await.map_or(Treatment::Drop, |flow| treatment(&flow))
    }

    async fn stops_dropping(&mut self) {
        let treatment = self.treatment;
        let _ = self.flow.wait_for(|flow| treatment(flow) != Treatment::Drop).await;
    }
}
