//! The byte stream to a server: TCP, TLS or a Unix domain socket.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::select_ok;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
#[cfg(unix)]
use tokio::net::UnixStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{CertificateError, Error as TlsError};

use super::error::{is_closed, tls_error};
#[cfg(feature = "bb8-redis")]
use super::pool_stream::PoolStream;
use crate::config::{CheckedServer, Endpoint, Tls};

/// The idle time after which the operating system sends TCP keepalive probes.
const KEEPALIVE: Duration = Duration::from_secs(60);

/// An open byte stream to a server.
#[derive(Debug)]
pub(crate) enum Stream {
    Tcp(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
    #[cfg(unix)]
    Unix(UnixStream),
    #[cfg(feature = "bb8-redis")]
    Pool(Box<PoolStream>),
}

impl Stream {
    /// Connects, with TLS if it is configured.
    pub(crate) async fn open(server: &CheckedServer, addresses: &[SocketAddr]) -> io::Result<Self> {
        Self::connect(server, addresses).await?.with_tls(server).await
    }

    /// Connects without TLS, to whichever of the server's `addresses` accepts first.
    pub(crate) async fn connect(
        server: &CheckedServer,
        addresses: &[SocketAddr],
    ) -> io::Result<Self> {
        #[cfg(feature = "bb8-redis")]
        if let Some(pool) = &server.pool {
            return Ok(Self::Pool(Box::new(PoolStream::open(server, pool).await?)));
        }
        match &server.endpoint {
            Endpoint::Tcp { .. } => Ok(Self::Tcp(tcp(addresses).await?)),
            #[cfg(unix)]
            Endpoint::Unix(path) => Ok(Self::Unix(UnixStream::connect(path).await?)),
            #[cfg(not(unix))]
            Endpoint::Unix(_) => Err(io::ErrorKind::Unsupported.into()),
            Endpoint::Sentinel { .. } => Err(io::Error::other("its Sentinels were not asked")),
            Endpoint::Cluster { .. } => Err(io::Error::other("its nodes were not asked")),
        }
    }

    /// The address of the server, for a TCP stream on which TLS has not begun.
    pub(crate) fn peer(&self) -> io::Result<Option<IpAddr>> {
        let Self::Tcp(tcp) = self else { return Ok(None) };
        Ok(Some(tcp.peer_addr()?.ip()))
    }

    /// Makes the operating system discard the undelivered bytes when this stream is dropped. By
    /// default, it keeps sending them for minutes. Does nothing for a Unix socket, or for a
    /// connection from a pool, whose socket the `redis` crate does not expose.
    pub(super) fn discard_unsent_on_drop(&self) {
        let tcp = match self {
            Self::Tcp(tcp) => tcp,
            Self::Tls(tls) => tls.get_ref().0,
            #[cfg(unix)]
            Self::Unix(_) => return,
            #[cfg(feature = "bb8-redis")]
            Self::Pool(_) => return,
        };
        // `set_linger` fails only if the connection has ended, and then nothing is sent anyway.
        _ = SockRef::from(tcp).set_linger(Some(Duration::ZERO));
    }

    /// Begins TLS if it is configured.
    ///
    /// A cluster node that announces only an IP address often has a certificate for the host name
    /// of the whole cluster. So if the certificate is not valid for the IP address, the handshake
    /// is repeated with the host name of each seed (a node that the URL lists) as the expected
    /// name. Each try uses a new connection to the same IP address.
    pub(crate) async fn with_tls(self, server: &CheckedServer) -> io::Result<Self> {
        match (self, &server.endpoint, &server.tls) {
            (Self::Tcp(first), Endpoint::Tcp { host, .. }, Some(tls)) => {
                let is_address = |host: &str| host.parse::<IpAddr>().is_ok();
                let peer = [first.peer_addr()?];
                // The handshakes are boxed, because they would otherwise make the future of each
                // caller large.
                let mut stream = Box::pin(handshake(tls, host, first)).await;
                for seed in &*server.seeds_of_cluster {
                    let is_wrong_name = stream.as_ref().is_err_and(lacks_name);
                    if is_wrong_name && is_address(host) && !is_address(&seed.host) {
                        let next = tcp(&peer).await?;
                        stream = Box::pin(handshake(tls, &seed.host, next)).await;
                    }
                }
                Ok(Self::Tls(stream?))
            }
            (stream, ..) => Ok(stream),
        }
    }
}

/// Connects to all addresses at the same time, and returns the connection that is accepted first.
async fn tcp(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    let connecting: Vec<_> =
        addresses.iter().map(|address| Box::pin(TcpStream::connect(*address))).collect();
    if connecting.is_empty() {
        return Err(io::Error::new(io::ErrorKind::NotFound, "the host has no address"));
    }
    let (stream, _others) = select_ok(connecting).await?;
    stream.set_nodelay(true)?;
    // Keepalive is needed because some networks forget a connection that is idle for a few minutes.
    // The next command on it would get no answer.
    SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE))?;
    Ok(stream)
}

/// Runs the TLS handshake. If the peer rejects it, repeats it once on a new connection, with
/// session resumption disabled.
///
/// Some servers issue TLS sessions, and then reject each handshake that tries to resume one.
/// Clearing the session cache would not help, because each successful handshake stores a new
/// session. The cache also stays useful if the rejection had another cause: when all clients
/// reconnect at once, resumed handshakes cost the server much less than full ones.
async fn handshake(
    tls: &Arc<Tls>,
    host: &str,
    connection: TcpStream,
) -> io::Result<Box<TlsStream<TcpStream>>> {
    let config = tls.config().await.map_err(io::Error::other)?;
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let peer = [connection.peer_addr()?];

    let connector = TlsConnector::from(Arc::clone(&config));
    match connector.connect(name.clone(), connection).await {
        Err(error) if is_refusal(&error) => {}
        result => return result.map(Box::new),
    }

    let mut config = Arc::unwrap_or_clone(config);
    config.resumption = Resumption::disabled();
    let connector = TlsConnector::from(Arc::new(config));
    let connection = tcp(&peer).await?;
    connector.connect(name, connection).await.map(Box::new)
}

/// Whether the peer has ended a handshake, with an alert or by closing the connection.
fn is_refusal(error: &io::Error) -> bool {
    let is_alert = matches!(tls_error(error), Some(TlsError::AlertReceived(_)));
    is_alert || is_closed(error)
}

/// Whether TLS failed because the certificate of the server is for other names.
fn lacks_name(error: &io::Error) -> bool {
    use CertificateError::{NotValidForName, NotValidForNameContext};
    matches!(
        tls_error(error),
        Some(TlsError::InvalidCertificate(NotValidForName | NotValidForNameContext { .. }))
    )
}

macro_rules! each {
    ($stream:expr, $inner:ident => $work:expr) => {
        match $stream.get_mut() {
            Stream::Tcp($inner) => $work,
            Stream::Tls($inner) => $work,
            #[cfg(unix)]
            Stream::Unix($inner) => $work,
            #[cfg(feature = "bb8-redis")]
            Stream::Pool($inner) => $work,
        }
    };
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        each!(self, stream => Pin::new(stream).poll_read(cx, buffer))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        each!(self, stream => Pin::new(stream).poll_write(cx, bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        each!(self, stream => Pin::new(stream).poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        each!(self, stream => Pin::new(stream).poll_shutdown(cx))
    }
}
