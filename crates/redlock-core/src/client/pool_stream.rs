//! Adapts a connection from the application's `bb8` pool to a byte stream.
//!
//! The `redis` crate owns the socket of such a connection. So the stream turns written bytes into
//! `redis` commands, and `redis` values back into bytes. The rest of the library treats it like any
//! other stream.

use core::fmt::NumBuffer;
use std::collections::VecDeque;
use std::fmt;
use std::future::Future;
use std::io::{self, ErrorKind, Write};
use std::mem::take;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bb8_redis::redis::aio::MultiplexedConnection;
use bb8_redis::redis::{Cmd, Pipeline, RedisResult, Value, cmd};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use super::pool_database;
use crate::config::{CheckedServer, ServerPool};

/// The interval at which an idle connection sends `PING`. Without it, a closed connection would go
/// unnoticed, because the `redis` crate reports that only when a command fails.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The response timeout given to the `redis` crate. It ends an idle connection whose server no
/// longer answers `PING`. Lock commands have their own deadlines.
const MAX_RESPONSE_TIME: Duration = Duration::from_secs(60);

type Replies = RedisResult<Vec<Value>>;

/// A group of commands that was passed to the `redis` crate, or the replies to that group.
enum Sent {
    Waiting(Pin<Box<dyn Future<Output = Replies> + Send>>),
    Answered(Replies),
}

pub(crate) struct PoolStream {
    connection: MultiplexedConnection,
    /// Commands that were written to the stream. The next flush sends them.
    written: Pipeline,
    /// The groups of commands whose replies have not been read yet, oldest first.
    sent: VecDeque<Sent>,
    /// Whether `sent` holds only the `PING` of an idle connection, whose reply is discarded.
    is_check: bool,
    next_check: Pin<Box<Sleep>>,
    replies: Vec<u8>,
    /// The number of bytes in `replies` that were read.
    read: usize,
}

impl PoolStream {
    pub(crate) async fn open(server: &CheckedServer, pool: &ServerPool) -> io::Result<Self> {
        let mut connection = pool.connect().await.map_err(io::Error::other)?;
        connection.set_response_timeout(MAX_RESPONSE_TIME);
        pool_database::settle(&mut connection, server, pool).await?;
        Ok(Self {
            connection,
            written: Pipeline::new(),
            sent: VecDeque::new(),
            is_check: false,
            next_check: Box::pin(sleep(CHECK_INTERVAL)),
            replies: Vec::new(),
            read: 0,
        })
    }

    fn send(&mut self, cx: &mut Context<'_>, commands: Pipeline) {
        let mut connection = self.connection.clone();
        self.sent.push_back(Sent::Waiting(Box::pin(async move {
            let count = commands.len();
            connection.send_packed_commands(&commands, 0, count).await
        })));
        self.poll_sent(cx);
    }

    /// Polls the futures in `sent`, oldest first. Each future sends its commands when it is first
    /// polled, so polling in this order keeps the commands in order.
    fn poll_sent(&mut self, cx: &mut Context<'_>) {
        for sent in &mut self.sent {
            if let Sent::Waiting(waiting) = sent
                && let Poll::Ready(replies) = waiting.as_mut().poll(cx)
            {
                *sent = Sent::Answered(replies);
            }
        }
    }

    /// Returns `Ready` when `replies` has unread bytes. Sends `PING` while the connection is idle.
    fn poll_replies(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            if self.read < self.replies.len() {
                return Poll::Ready(Ok(()));
            }
            self.poll_sent(cx);
            match self.sent.pop_front() {
                Some(Sent::Answered(values)) => {
                    let values = values.map_err(io::Error::other)?;
                    self.next_check.as_mut().reset(Instant::now() + CHECK_INTERVAL);
                    self.replies.clear();
                    self.read = 0;
                    if !take(&mut self.is_check) {
                        for value in &values {
                            write_value(value, &mut self.replies)?;
                        }
                    }
                }
                Some(waiting) => {
                    self.sent.push_front(waiting);
                    return Poll::Pending;
                }
                None => {
                    ready!(self.next_check.as_mut().poll(cx));
                    self.is_check = true;
                    let mut check = Pipeline::new();
                    check.add_command(cmd("PING"));
                    self.send(cx, check);
                }
            }
        }
    }
}

impl AsyncRead for PoolStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_replies(cx))?;
        let unread = self.replies.get(self.read..).unwrap_or_default();
        let part = &unread[..unread.len().min(buffer.remaining())];
        buffer.put_slice(part);
        let read = part.len();
        self.read += read;
        Poll::Ready(Ok(()))
    }
}

/// A write has to consist of complete commands. They are collected until the next flush sends them.
impl AsyncWrite for PoolStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let is_complete = add_commands(&mut self.written, bytes).is_some();
        Poll::Ready(if is_complete { Ok(bytes.len()) } else { Err(ErrorKind::InvalidInput.into()) })
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.written.is_empty() {
            if take(&mut self.is_check) {
                // Stop waiting for the `PING` that was sent while the connection was idle. The
                // `redis` crate discards the reply to that `PING`.
                self.sent.clear();
            }
            let written = take(&mut self.written);
            self.send(cx, written);
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl fmt::Debug for PoolStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PoolStream").finish_non_exhaustive()
    }
}

/// Parses the bytes that [`Requests`](super::resp::Requests) has written, and adds their commands
/// to `pipeline`. Returns `None` if a command is incomplete.
fn add_commands(pipeline: &mut Pipeline, mut written: &[u8]) -> Option<()> {
    while !written.is_empty() {
        let arguments = header(&mut written, b'*')?;
        // The capacity is an estimate of 40 bytes for each argument, so that the command's buffer
        // seldom has to grow.
        let mut command = Cmd::with_capacity(arguments, written.len().min(40 * arguments));
        for _ in 0..arguments {
            let len = header(&mut written, b'$')?;
            command.arg(written.get(..len)?);
            written = written.get(len + 2..)?;
        }
        pipeline.add_command(command);
    }
    Some(())
}

/// Removes a header line such as `*3` or `$5` from `written`, and returns its number. Returns
/// `None` unless the line begins with `kind`.
fn header(written: &mut &[u8], kind: u8) -> Option<usize> {
    let mut number = 0_usize;
    let mut line = written.strip_prefix(&[kind])?;
    while let [digit @ b'0'..=b'9', rest @ ..] = line {
        number = number.saturating_mul(10).saturating_add((digit - b'0').into());
        line = rest;
    }
    *written = line.strip_prefix(b"\r\n")?;
    Some(number)
}

/// Encodes a value of the `redis` crate in the Redis protocol again.
fn write_value(value: &Value, to: &mut Vec<u8>) -> io::Result<()> {
    match value {
        Value::Nil => line(to, b'_', b""),
        Value::Okay => line(to, b'+', b"OK"),
        Value::Int(number) => line(to, b':', number.format_into(&mut NumBuffer::new()).as_bytes()),
        Value::Double(number) => write!(to, ",{number}\r\n")?,
        Value::Boolean(is) => line(to, b'#', if *is { b"t" } else { b"f" }),
        Value::SimpleString(status) => line(to, b'+', status.as_bytes()),
        Value::BulkString(text) => write_text(to, text),
        Value::VerbatimString { text, .. } => write_text(to, text.as_bytes()),
        Value::Array(values) | Value::Set(values) => {
            length(to, b'*', values.len());
            values.iter().try_for_each(|value| write_value(value, to))?;
        }
        Value::Map(pairs) => {
            length(to, b'%', pairs.len());
            for (key, value) in pairs {
                write_value(key, to)?;
                write_value(value, to)?;
            }
        }
        Value::Attribute { data, .. } => write_value(data, to)?,
        Value::ServerError(error) => match error.details() {
            Some(details) => write!(to, "-{} {details}\r\n", error.code())?,
            None => line(to, b'-', error.code().as_bytes()),
        },
        other => return Err(io::Error::other(format!("an unexpected reply: {other:?}"))),
    }
    Ok(())
}

fn write_text(to: &mut Vec<u8>, text: &[u8]) {
    length(to, b'$', text.len());
    to.extend_from_slice(text);
    to.extend_from_slice(b"\r\n");
}

fn length(to: &mut Vec<u8>, kind: u8, length: usize) {
    line(to, kind, length.format_into(&mut NumBuffer::new()).as_bytes());
}

/// Appends one line of RESP. It avoids `write!`, whose formatting would take longer than all other
/// work on a short reply.
fn line(to: &mut Vec<u8>, kind: u8, text: &[u8]) {
    to.push(kind);
    to.extend_from_slice(text);
    to.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::resp::Requests;

    #[test]
    fn requests_become_the_same_commands() {
        let mut requests = Requests::default();
        requests.command(2).arg("GET").arg("a\r\nb");
        requests.command(1).arg("PING");
        let mut pipeline = Pipeline::new();

        add_commands(&mut pipeline, requests.unsent()).unwrap();

        assert_eq!(pipeline.len(), 2);
        assert_eq!(pipeline.get_packed_pipeline(), requests.unsent());
        assert!(add_commands(&mut pipeline, b"*1\r\n$4\r\nPI").is_none());
    }

    #[test]
    fn values_become_the_replies_of_the_server() {
        let written = |value| {
            let mut bytes = Vec::new();
            write_value(&value, &mut bytes).unwrap();
            String::from_utf8(bytes).unwrap()
        };

        assert_eq!(written(Value::Double(1_764_000_007_368_308.0)), ",1764000007368308\r\n");

        let nested = Value::Array(vec![Value::Nil, Value::BulkString(b"a".to_vec())]);
        assert_eq!(written(nested), "*2\r\n_\r\n$1\r\na\r\n");
        assert_eq!(written(Value::Map(vec![(Value::Okay, Value::Int(1))])), "%1\r\n+OK\r\n:1\r\n");
    }
}
