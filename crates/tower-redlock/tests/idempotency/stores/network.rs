//! A network that counts round trips without a clock, and loses chosen replies.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use tokio::io::{self, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::yield_now;

/// The relays between a service and its servers. They need the single thread of the service's
/// runtime.
#[derive(Default)]
pub(super) struct Network {
    /// While round trips are counted, a reply waits for the end of the round in which it has
    /// arrived.
    round: watch::Sender<Option<usize>>,
    unanswered: AtomicUsize,
    held: AtomicUsize,
    calls_until_loss: AtomicUsize,
    pings: AtomicUsize,
    pings_until_silence: AtomicUsize,
}

impl Network {
    /// Starts a relay, and returns its port.
    pub(super) async fn relay<S, F>(
        self: &Arc<Self>,
        connect: impl Fn() -> F + Send + 'static,
    ) -> u16
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
        F: Future<Output = io::Result<S>> + Send,
    {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let network = Arc::clone(self);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let Ok(server) = connect().await else { continue };
                tokio::spawn(Arc::clone(&network).forward(client, server));
            }
        });
        port
    }

    /// Returns the number of round trips in a row that the request waits for. Unrelated traffic can
    /// only raise it.
    pub(super) async fn round_trips(&self, request: impl Future<Output = ()>) -> usize {
        let mut request = pin!(request);
        let mut rounds = 0;
        loop {
            self.round.send_replace(Some(rounds));
            tokio::select! {
                biased;
                () = &mut request => break,
                () = self.all_wait_for_held_replies() => rounds += 1,
            }
        }
        self.round.send_replace(None);
        rounds
    }

    async fn all_wait_for_held_replies(&self) {
        let mut quiet_turns = 0;
        while quiet_turns < 50 {
            yield_now().await;
            let is_quiet = self.held.load(SeqCst) > 0 && self.unanswered.load(SeqCst) == 0;
            quiet_turns = if is_quiet { quiet_turns + 1 } else { 0 };
        }
    }

    /// Closes a connection in place of the reply to this call with a record id. The next call has
    /// the number 1.
    pub(super) fn lose_reply_to(&self, call: usize) {
        self.calls_until_loss.store(call, SeqCst);
    }

    pub(super) fn has_lost_the_reply(&self) -> bool {
        self.calls_until_loss.load(SeqCst) == 0
    }

    fn loses_reply_to(&self, request: &[u8]) -> bool {
        let has_id = request.windows(64).any(|id| id.iter().all(u8::is_ascii_hexdigit));
        has_id && self.calls_until_loss.try_update(SeqCst, SeqCst, |n| n.checked_sub(1)) == Ok(1)
    }

    /// Returns how often PostgreSQL was pinged.
    pub(super) fn pings(&self) -> usize {
        self.pings.load(SeqCst)
    }

    /// Lets a connection to PostgreSQL go silent at this ping. The next ping has the number 1.
    pub(super) fn go_silent_at(&self, ping: usize) {
        self.pings_until_silence.store(ping, SeqCst);
    }

    pub(super) fn has_gone_silent(&self) -> bool {
        self.pings_until_silence.load(SeqCst) == 0
    }

    fn goes_silent_at(&self, request: &[u8]) -> bool {
        is_ping(request)
            && self.pings_until_silence.try_update(SeqCst, SeqCst, |n| n.checked_sub(1)) == Ok(1)
    }

    async fn forward(
        self: Arc<Self>,
        mut client: TcpStream,
        mut server: impl AsyncRead + AsyncWrite + Unpin,
    ) -> io::Result<()> {
        client.set_nodelay(true)?;
        let mut request = vec![0; 1 << 16];
        let mut reply = vec![0; 1 << 16];
        let mut unanswered = None;
        let mut is_lost = false;
        loop {
            tokio::select! {
                read = client.read(&mut request) => {
                    let length @ 1.. = read? else { return Ok(()) };
                    self.pings.fetch_add(is_ping(&request[..length]).into(), SeqCst);
                    if self.goes_silent_at(&request[..length]) {
                        return io::copy(&mut client, &mut io::sink()).await.map(drop);
                    }
                    unanswered.get_or_insert_with(|| Counted::among(&self.unanswered));
                    is_lost |= self.loses_reply_to(&request[..length]);
                    server.write_all(&request[..length]).await?;
                }
                read = server.read(&mut reply) => {
                    let (length @ 1.., false) = (read?, is_lost) else { return Ok(()) };
                    unanswered = None;
                    let arrived_in = *self.round.borrow();
                    let _held = Counted::among(&self.held);
                    if arrived_in.is_some() {
                        self.round.subscribe().wait_for(|round| *round != arrived_in).await.unwrap();
                    }
                    client.write_all(&reply[..length]).await?;
                }
            }
        }
    }
}

/// A ping is the message `Sync`, alone or after the `Query` of a rollback.
fn is_ping(request: &[u8]) -> bool {
    matches!(request, [b'S', 0, 0, 0, 4] | [b'Q', .., b'S', 0, 0, 0, 4])
}

struct Counted<'a>(&'a AtomicUsize);

impl<'a> Counted<'a> {
    fn among(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, SeqCst);
        Self(count)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}
