//! The resumption of TLS sessions, and servers that refuse it.

use std::fs;
use std::net::Ipv4Addr;
use std::time::Duration;

use redlock_core::config::Server;
use redlock_core::{Config, Redlock};
use redlock_tests::{HANG, LONG_TTL, Proxy, RedisServer, eventually, provision};
use tempfile::NamedTempFile;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::{can_lock, cannot_lock, redlock, redlock_with};

/// A server deadline that no handshake misses.
const PATIENT: Duration = Duration::from_secs(60);

/// Starts a server that hands out sessions, and ends each handshake that offers one.
async fn refusing_sessions(protocol: &str) -> RedisServer {
    let options = RedisServer::options()
        .tls_and_plain()
        .config("tls-protocols", protocol)
        .config("tls-session-caching", "no")
        .config("tls-auth-clients", "optional");
    options.start().await
}

fn trusting(server: &RedisServer) -> Server {
    Server::from(server.tls_url()).tls_ca(server.ca_pem())
}

/// A client that has a session of TLS 1.2, and the proxy through which it reaches its server.
async fn with_session(deadline: Duration) -> (Redlock, Proxy, RedisServer) {
    let options = RedisServer::options().tls_only().config("tls-protocols", "TLSv1.2");
    let server = options.start().await;
    let proxy = Proxy::in_front_of(&server).await;
    let redlock = redlock_with(deadline, [Server::from(proxy.url()).tls_ca(server.ca_pem())]);
    can_lock(&redlock).await;
    (redlock, proxy, server)
}

/// The same with the authority in a file, which each connection reads again.
async fn with_session_and_file(authority: &NamedTempFile) -> (Redlock, Proxy, RedisServer) {
    let options = RedisServer::options().tls_only().config("tls-protocols", "TLSv1.2");
    let server = options.start().await;
    let proxy = Proxy::in_front_of(&server).await;
    fs::write(authority, server.ca_pem()).unwrap();
    let redlock = redlock_with(PATIENT, [Server::from(proxy.url()).tls_ca_file(authority.path())]);
    can_lock(&redlock).await;
    (redlock, proxy, server)
}

async fn listener() -> (TcpListener, u16) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    (listener, port)
}

/// Reads the ClientHello of a connection, and returns whether it has a session ticket of TLS 1.2.
async fn offers_session(connection: &mut TcpStream) -> bool {
    const SESSION_TICKET: [u8; 2] = [0, 35];

    /// Takes a field that begins with its length, which has `width` bytes.
    fn field<'a>(rest: &mut &'a [u8], width: usize) -> &'a [u8] {
        let length = rest.split_off(..width).unwrap();
        let length = length.iter().fold(0, |length, byte| length * 256 + usize::from(*byte));
        rest.split_off(..length).unwrap()
    }

    let mut type_and_version = [0; 3];
    connection.read_exact(&mut type_and_version).await.unwrap();
    let mut hello = vec![0; connection.read_u16().await.unwrap().into()];
    connection.read_exact(&mut hello).await.unwrap();

    // The header, the version and the random number have fixed lengths.
    let mut rest = &hello[4 + 2 + 32..];
    let _session_id = field(&mut rest, 1);
    let _cipher_suites = field(&mut rest, 2);
    let _compressions = field(&mut rest, 1);
    let mut extensions = field(&mut rest, 2);
    while let Some(kind) = extensions.split_off(..2) {
        let content = field(&mut extensions, 2);
        if kind == SESSION_TICKET {
            return !content.is_empty();
        }
    }
    false
}

/// Keeps asking for a lock, so that the client keeps connecting, until `observe` has ended.
async fn while_locking<T>(redlock: &Redlock, observe: impl Future<Output = T>) -> T {
    let is_locked = async || redlock.try_lock("order").await.is_ok();
    tokio::select! {
        observed = timeout(HANG, observe) => observed.expect("the client connects"),
        () = eventually(2 * HANG, "a lock", is_locked) => panic!("no server can grant a lock"),
    }
}

#[tokio::test]
async fn a_closed_connection_is_replaced_although_the_server_refuses_sessions() {
    for protocol in ["TLSv1.2", "TLSv1.3"] {
        let server = refusing_sessions(protocol).await;
        let redlock = redlock([trusting(&server)]);
        can_lock(&redlock).await;

        for _ in 0..3 {
            let closed: u64 = server.try_run("CLIENT KILL TYPE normal").await.unwrap();
            assert!(closed > 0, "{protocol}");
            can_lock(&redlock).await;
        }
    }
}

#[tokio::test]
async fn the_standby_connects_although_the_server_refuses_sessions() {
    for protocol in ["TLSv1.2", "TLSv1.3"] {
        let server = refusing_sessions(protocol).await;
        let config =
            Config::servers([trusting(&server)]).key_prefix("").ttl(LONG_TTL).max_ttl(LONG_TTL);
        let config = config.server_deadline(Duration::from_secs(2));
        let redlock = Redlock::new(config.build().unwrap());
        provision(&redlock).await;

        let guard = redlock.lock("order").wait(HANG).await.unwrap();

        // Each connection ends its handshake with `MGET`, and the first one has locked since.
        let is_watchdog = |line: &str| line.contains(" user=default ") && line.contains("cmd=mget");
        eventually(HANG, "the connection of the standby", async || {
            let clients: String = server.try_run("CLIENT LIST").await.unwrap();
            clients.lines().any(is_watchdog)
        })
        .await;
        guard.release().await;
    }
}

#[tokio::test]
async fn a_handshake_that_the_server_closes_is_repeated_once_without_the_session() {
    let (redlock, proxy, _server) = with_session(PATIENT).await;
    let (closing, port) = listener().await;

    proxy.lead_new_connections_to_ports(&[port]);
    proxy.cut().await;
    let offers = while_locking(&redlock, async {
        let mut offers = Vec::new();
        for _ in 0..4 {
            let (mut connection, _) = closing.accept().await.unwrap();
            offers.push(offers_session(&mut connection).await);
        }
        offers
    });

    assert_eq!(offers.await, [true, false, true, false]);
}

#[tokio::test]
async fn a_handshake_without_the_session_verifies_the_certificate() {
    let (redlock, proxy, _server) = with_session(PATIENT).await;
    let stranger = RedisServer::options().tls_only().start().await;
    let (closing, port) = listener().await;

    proxy.lead_new_connections_to_ports(&[port]);
    proxy.cut().await;
    let (mut first, _) = while_locking(&redlock, closing.accept()).await.unwrap();
    assert!(offers_session(&mut first).await);
    proxy.lead_new_connections_to(&[&stranger]);
    drop(first);

    cannot_lock(&redlock, &["signed by an unknown authority"]).await;
}

#[tokio::test]
async fn a_refused_connection_and_a_timeout_keep_the_session() {
    let (redlock, proxy, _server) = with_session(Duration::from_secs(2)).await;
    let (silent, port) = listener().await;

    proxy.refuse().await;
    proxy.cut().await;
    cannot_lock(&redlock, &["refused"]).await;
    proxy.lead_new_connections_to_ports(&[port]);
    proxy.accept().await;

    while_locking(&redlock, async {
        let mut unanswered = Vec::new();
        for _ in 0..3 {
            let (mut connection, _) = silent.accept().await.unwrap();
            assert!(offers_session(&mut connection).await);
            unanswered.push(connection);
        }
    })
    .await;
}

#[tokio::test]
async fn an_unchanged_authority_file_keeps_the_session() {
    let authority = NamedTempFile::new().unwrap();
    let (redlock, proxy, _server) = with_session_and_file(&authority).await;
    let (silent, port) = listener().await;

    proxy.lead_new_connections_to_ports(&[port]);
    proxy.cut().await;
    let (mut connection, _) = while_locking(&redlock, silent.accept()).await.unwrap();

    assert!(offers_session(&mut connection).await);
}

#[tokio::test]
async fn a_session_does_not_outlive_the_trust_in_its_server() {
    let authority = NamedTempFile::new().unwrap();
    let (redlock, proxy, _server) = with_session_and_file(&authority).await;
    let stranger = RedisServer::options().tls_only().start().await;

    fs::write(&authority, stranger.ca_pem()).unwrap();
    proxy.cut().await;

    cannot_lock(&redlock, &["signed by an unknown authority"]).await;
}
