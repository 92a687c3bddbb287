//! Requests that misbehave, for example by closing the connection in the middle.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// The time limit for an answer. The service may wait for a lock and then charge.
const PATIENCE: Duration = Duration::from_secs(30);

/// A requested charge.
#[derive(Clone, Debug)]
pub(crate) struct Charge {
    pub(crate) name: String,
    pub(crate) account: String,
}

/// The behavior of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Behavior {
    Plain,
    /// The connection closes during or after the request.
    Abort,
    PanicBefore,
    PanicAfter,
    /// The handler takes longer than the time to live of a lock.
    Long,
    /// The body arrives in small parts.
    SlowBody,
    /// The body arrives in small parts and is incomplete.
    SlowAbort,
    Http2,
    /// Only the stream is reset, not the connection.
    Http2Reset,
}

const BODY: &str = "{\"amount_cents\":100,\"note\":\"the service ignores the body\"}";

/// Sends a request. Returns the status of the answer, or `None` if the request was aborted.
pub(crate) async fn send(
    port: u16,
    charge: &Charge,
    behavior: Behavior,
) -> io::Result<Option<u16>> {
    let sending = async {
        match behavior {
            Behavior::Http2 | Behavior::Http2Reset => http2(port, charge, behavior).await,
            _ => http1(port, charge, behavior).await,
        }
    };
    timeout(PATIENCE, sending).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}

async fn http1(port: u16, charge: &Charge, behavior: Behavior) -> io::Result<Option<u16>> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
    stream.set_nodelay(true)?;
    let head = format!(
        "POST /charges HTTP/1.1\r\nhost: charges\r\nidempotency-key: {}\r\nx-account: {}\r\n\
         x-behavior: {behavior:?}\r\ncontent-length: {}\r\nconnection: close\r\n\r\n",
        charge.name,
        charge.account,
        BODY.len()
    );
    let request = format!("{head}{BODY}");
    let sent = match behavior {
        Behavior::Abort => fastrand::usize(..=request.len()),
        Behavior::SlowAbort => fastrand::usize(head.len()..request.len()),
        _ => request.len(),
    };
    let (head, body) = request.as_bytes()[..sent].split_at(sent.min(head.len()));
    stream.write_all(head).await?;
    let is_slow = matches!(behavior, Behavior::SlowBody | Behavior::SlowAbort);
    for part in body.chunks(if is_slow { 8 } else { BODY.len() }) {
        if is_slow {
            sleep(Duration::from_millis(fastrand::u64(..8))).await;
        }
        stream.write_all(part).await?;
    }
    if matches!(behavior, Behavior::Abort | Behavior::SlowAbort) {
        // The service may have read the request, and the handler may have started.
        sleep(Duration::from_micros(fastrand::u64(..6_000))).await;
        if fastrand::bool() {
            // The connection closes with an RST instead of a FIN.
            stream.set_zero_linger()?;
        }
        return Ok(None);
    }
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await?;
    status_of(&answer).map(Some).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

pub(super) fn status_of(answer: &[u8]) -> Option<u16> {
    let line = answer.strip_prefix(b"HTTP/1.1 ")?.get(..3)?;
    std::str::from_utf8(line).ok()?.parse().ok()
}

async fn http2(port: u16, charge: &Charge, behavior: Behavior) -> io::Result<Option<u16>> {
    let stream = TcpStream::connect(("127.0.0.1", port)).await?;
    let (client, connection) = h2::client::handshake(stream).await.map_err(io::Error::other)?;
    let connection = tokio::spawn(connection);
    let exchanged = exchange(client, port, charge, behavior).await;
    if behavior == Behavior::Http2 || exchanged.is_err() {
        connection.abort();
    }
    exchanged.map_err(io::Error::other)
}

async fn exchange(
    client: h2::client::SendRequest<Bytes>,
    port: u16,
    charge: &Charge,
    behavior: Behavior,
) -> Result<Option<u16>, h2::Error> {
    let request = http::Request::post(format!("http://127.0.0.1:{port}/charges"))
        .header("idempotency-key", &charge.name)
        .header("x-account", &charge.account)
        .header("x-behavior", format!("{behavior:?}"))
        .body(())
        .unwrap_or_default();
    let mut client = client.ready().await?;
    let (answer, mut body) = client.send_request(request, false)?;
    let is_left = behavior == Behavior::Http2Reset;
    body.send_data(Bytes::from_static(BODY.as_bytes()), !(is_left && fastrand::bool()))?;
    if is_left {
        sleep(Duration::from_micros(fastrand::u64(..6_000))).await;
        body.send_reset(h2::Reason::CANCEL);
        return Ok(None);
    }
    Ok(Some(answer.await?.status().as_u16()))
}

/// How many handlers run for an account.
pub(crate) async fn running(port: u16, account: &str) -> io::Result<u64> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
    let request =
        format!("GET /running/{account} HTTP/1.1\r\nhost: charges\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    let body = answer.rsplit("\r\n").next().and_then(|body| body.parse().ok());
    body.ok_or_else(|| io::ErrorKind::InvalidData.into())
}
