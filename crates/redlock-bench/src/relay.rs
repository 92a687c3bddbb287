//! Makes servers on this machine answer like servers at a distance.
//!
//! The relay forwards requests at once, and holds each reply back for the added round trip. It has
//! its own thread, so that a busy client does not slow it down.

use std::net::{Ipv4Addr, TcpListener as StdListener};
use std::time::{Duration, Instant};
use std::{io, thread};

use bytes::BytesMut;
use futures_util::TryFutureExt;
use redlock_tests::{Fleet, Postgres};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::runtime::Builder;
use tokio::sync::{mpsc, oneshot};

use crate::timer::Timer;

/// The largest number of reads that one connection holds back.
const HELD_READS: usize = 1_024;
const READ_SIZE: usize = 16 << 10;

/// A relay in front of each server of a fleet. It stops when it is dropped.
pub(crate) struct Relay {
    ports: Vec<u16>,
    _stop: oneshot::Sender<()>,
}

impl Relay {
    pub(crate) fn in_front_of(fleet: &Fleet, round_trip: Duration) -> io::Result<Self> {
        let ports = fleet.into_iter().map(|server| server.port());
        let connect = |port| async move {
            let server = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
            server.set_nodelay(true).map(|()| server.into_split())
        };
        Self::start(ports.map(|port| move || connect(port)), round_trip)
    }

    pub(crate) fn in_front_of_postgres(
        server: &Postgres,
        round_trip: Duration,
    ) -> io::Result<Self> {
        let socket = server.socket();
        let connect = move || UnixStream::connect(socket.clone()).map_ok(UnixStream::into_split);
        Self::start([connect], round_trip)
    }

    /// Starts a relay for each item of `servers`. An item is a function that opens a connection to
    /// its server.
    fn start<F, R, W>(
        servers: impl IntoIterator<Item = impl Fn() -> F + Send + 'static>,
        round_trip: Duration,
    ) -> io::Result<Self>
    where
        F: Future<Output = io::Result<(R, W)>> + Send + 'static,
        R: AsyncRead + Send + Unpin + 'static,
        W: AsyncWrite + Send + Unpin + 'static,
    {
        let runtime = Builder::new_current_thread().enable_io().build()?;
        let mut ports = Vec::new();
        for connect in servers {
            let listener = StdListener::bind((Ipv4Addr::LOCALHOST, 0))?;
            listener.set_nonblocking(true)?;
            ports.push(listener.local_addr()?.port());
            runtime.spawn(async move {
                let listener = TcpListener::from_std(listener)?;
                while let Ok((client, _)) = listener.accept().await {
                    tokio::spawn(
                        connect().and_then(move |server| forward(client, server, round_trip)),
                    );
                }
                io::Result::Ok(())
            });
        }
        let (stop, stopped) = oneshot::channel();
        thread::spawn(move || runtime.block_on(stopped));
        Ok(Self { ports, _stop: stop })
    }

    pub(crate) fn urls(&self) -> Vec<String> {
        self.ports.iter().map(|port| format!("redis://127.0.0.1:{port}/")).collect()
    }

    pub(crate) fn postgres_url(&self) -> String {
        format!("postgres://redlock@127.0.0.1:{}/postgres?sslmode=disable", self.ports[0])
    }
}

/// Forwards requests to the server at once, and replies to the client after `round_trip`. Ends when
/// either side closes its connection.
async fn forward(
    mut client: TcpStream,
    (mut replies, mut to_server): (impl AsyncRead + Unpin, impl AsyncWrite + Unpin),
    round_trip: Duration,
) -> io::Result<()> {
    client.set_nodelay(true)?;
    let (mut requests, mut to_client) = client.split();
    let (hold, mut held) = mpsc::channel(HELD_READS);
    let read_replies = async move {
        let mut buffer = BytesMut::new();
        loop {
            buffer.reserve(READ_SIZE);
            if replies.read_buf(&mut buffer).await? == 0
                || hold.send((Instant::now() + round_trip, buffer.split())).await.is_err()
            {
                return io::Result::Ok(());
            }
        }
    };
    let write_replies = async {
        let mut timer = Timer::new()?;
        while let Some((due, reply)) = held.recv().await {
            timer.sleep_until(due).await?;
            to_client.write_all(&reply).await?;
        }
        Ok(())
    };
    tokio::select! {
        biased;
        done = copy(&mut requests, &mut to_server) => done.map(drop),
        done = async { tokio::try_join!(read_replies, write_replies) } => done.map(drop),
    }
}

#[cfg(test)]
mod tests {
    use bb8_redis::redis::{Client, cmd};
    use futures_util::future::join_all;

    use super::*;

    #[tokio::test]
    async fn replies_arrive_in_order_and_not_before_the_round_trip_has_passed() {
        let fleet = Fleet::start(1).await;
        let round_trip = Duration::from_millis(20);
        let relay = Relay::in_front_of(&fleet, round_trip).unwrap();
        let client = Client::open(relay.urls().remove(0)).unwrap();
        let connection = client.get_multiplexed_async_connection().await.unwrap();
        let echo = async |number: u32| {
            let sent_at = Instant::now();
            let mut connection = connection.clone();
            let reply: u32 = cmd("ECHO").arg(number).query_async(&mut connection).await.unwrap();
            assert_eq!(reply, number);
            assert!(sent_at.elapsed() >= round_trip);
        };

        join_all((0..100).map(echo)).await;
    }
}
