//! A relay that keeps releases from having an effect, to show that keys left behind are found.
//!
//! A client can't make that mistake on purpose, because the library itself releases the keys of
//! attempts that have timed out.

use std::io;
use std::net::Ipv4Addr;

use redlock_tests::Proxy;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, copy};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};

/// The number of hexadecimal digits behind the label of a token.
const TOKEN_DIGITS: usize = 32;

/// The name of a command, and its arguments.
type Command = Vec<Vec<u8>>;

/// Changes the tokens of releases, so that a server answers them and keeps their keys. It stops
/// when it is dropped.
#[derive(Debug)]
pub(crate) struct ReleaseSpoiler {
    port: u16,
    acceptor: JoinHandle<()>,
}

impl ReleaseSpoiler {
    pub(crate) async fn in_front_of(proxy: &Proxy) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a free port");
        let port = listener.local_addr().expect("the address of a listener").port();
        let acceptor = tokio::spawn(accept(listener, proxy.port()));
        Self { port, acceptor }
    }

    pub(crate) fn url(&self) -> String {
        format!("redis://127.0.0.1:{}/", self.port)
    }
}

impl Drop for ReleaseSpoiler {
    fn drop(&mut self) {
        self.acceptor.abort();
    }
}

async fn accept(listener: TcpListener, upstream_port: u16) {
    let mut connections = JoinSet::new();
    loop {
        // `accept` fails only for a client that has already closed its connection.
        let Ok((client, _)) = listener.accept().await else { continue };
        while connections.try_join_next().is_some() {}
        connections.spawn(relay(client, upstream_port));
    }
}

/// Relays a connection until one side ends it.
async fn relay(mut client: TcpStream, upstream_port: u16) -> io::Result<()> {
    let mut server = TcpStream::connect((Ipv4Addr::LOCALHOST, upstream_port)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (from_client, mut to_client) = client.split();
    let (mut from_server, to_server) = server.split();
    tokio::select! {
        ended = relay_commands(from_client, to_server) => ended,
        ended = copy(&mut from_server, &mut to_client) => ended.map(drop),
    }
}

async fn relay_commands(client: ReadHalf<'_>, mut server: WriteHalf<'_>) -> io::Result<()> {
    let mut client = BufReader::new(client);
    loop {
        let mut command = read_command(&mut client).await?;
        spoil_if_release(&mut command);
        let packed = redis::Cmd::new().arg(command).get_packed_command();
        server.write_all(&packed).await?;
    }
}

async fn read_command(client: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Command> {
    let mut command = Command::new();
    for _ in 0..read_length(client).await? {
        let length = read_length(client).await?;
        let mut argument = vec![0; length + "\r\n".len()];
        client.read_exact(&mut argument).await?;
        argument.truncate(length);
        command.push(argument);
    }
    Ok(command)
}

/// Reads the line in front of a command or of an argument.
async fn read_length(client: &mut (impl AsyncBufRead + Unpin)) -> io::Result<usize> {
    let mut line = String::new();
    client.read_line(&mut line).await?;
    line.trim_start_matches(['*', '$']).trim_end().parse().map_err(io::Error::other)
}

/// A release ends with a token, whereas a command that sets or extends a key ends with a TTL.
fn spoil_if_release(command: &mut Command) {
    if !command.last().is_some_and(|argument| is_token(argument)) {
        return;
    }
    for token in command.iter_mut().filter(|argument| is_token(argument)) {
        token.push(b'x');
    }
}

fn is_token(argument: &[u8]) -> bool {
    let argument = String::from_utf8_lossy(argument);
    argument.rsplit_once(':').is_some_and(|(_, digits)| digits.len() == TOKEN_DIGITS)
}

#[cfg(test)]
mod tests {
    use redlock_core::Redlock;
    use redlock_tests::{Fleet, HANG, LONG_TTL, all_vote, plain_config};

    use super::*;

    #[tokio::test]
    async fn a_key_keeps_its_token_after_a_spoiled_release() {
        let fleet = Fleet::start(1).await;
        let proxy = Proxy::in_front_of(&fleet[0]).await;
        let spoiler = ReleaseSpoiler::in_front_of(&proxy).await;
        let config = plain_config([spoiler.url()]).ttl(LONG_TTL).max_ttl(LONG_TTL);
        let redlock = Redlock::new(config.build().unwrap());
        all_vote(&redlock).await;
        let guard = redlock.lock("order").wait(HANG).await.unwrap();
        let token = guard.token().to_string();

        drop(guard);
        let closed = redlock.shutdown(HANG).await;

        assert_eq!(closed.unreleased, 0);
        assert_eq!(fleet[0].get("order").await, Some(token));
    }
}
