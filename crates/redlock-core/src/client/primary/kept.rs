//! The connection to one Sentinel or cluster node, which is kept from one query to the next.
//!
//! When a query misses its deadline, the connection stays open, and is then called *late*. It is
//! worth keeping, because the server may only have stalled, and a new connection would fail if this
//! process has no free file descriptor or the server has reached `maxclients`. The next query waits
//! for the outstanding replies and opens a new connection at the same time, and uses whichever of
//! the two connections is ready first.
//!
//! The replies to a query that has missed its deadline are discarded. They describe an earlier
//! moment, so they must not confirm a primary.

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, timeout_at};

use super::check::INTERVAL;
use crate::cause::Cause;
use crate::client::connection::Connection;
use crate::client::late::LateGrace;
use crate::client::stream::Stream;

pub(super) struct KeptConnection<S = Stream> {
    connection: Option<Connection<S>>,
    /// Whether the server still has to answer a query. It is set from the start of a query until
    /// the answer has been read.
    owes_replies: bool,
    grace: LateGrace,
}

impl<S> Default for KeptConnection<S> {
    fn default() -> Self {
        Self { connection: None, owes_replies: false, grace: LateGrace::default() }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> KeptConnection<S> {
    pub(super) const fn is_open(&self) -> bool {
        self.connection.is_some()
    }

    /// Whether the connection is open and still owes the replies to an earlier query.
    pub(super) const fn is_late(&self) -> bool {
        self.is_open() && self.owes_replies
    }

    /// Returns a connection on which no reply is outstanding. Polls `connecting` only if the kept
    /// connection is closed or late. The caller must send one query, and pass its result to
    /// [`end_query`](Self::end_query).
    pub(super) async fn begin_query(
        &mut self,
        connecting: impl Future<Output = Result<Connection<S>, Cause>>,
    ) -> Result<&mut Connection<S>, Cause> {
        let idle = if self.owes_replies { None } else { self.connection.take() };
        let connection = match idle {
            Some(idle) => idle,
            None => self.catch_up_or_connect(connecting).await?,
        };
        self.owes_replies = true;
        self.grace = LateGrace::default();
        Ok(self.connection.insert(connection))
    }

    /// Keeps the connection if the query was answered or timed out, and closes it otherwise.
    pub(super) fn end_query<T>(&mut self, result: &Result<T, Cause>) {
        match result {
            Ok(_) => self.owes_replies = false,
            Err(cause) if cause.is_timeout() => {}
            Err(_) => self.connection = None,
        }
    }

    async fn catch_up_or_connect(
        &mut self,
        connecting: impl Future<Output = Result<Connection<S>, Cause>>,
    ) -> Result<Connection<S>, Cause> {
        let next_query_at = Instant::now() + INTERVAL;
        let connected = tokio::select! {
            biased;
            Some(caught_up) = self.catch_up() => return Ok(caught_up),
            connected = connecting => connected,
        };
        let cause = match connected {
            Ok(new) => return Ok(new),
            Err(cause) => cause,
        };
        // Connecting fails at once if no file descriptor is free. So wait for the replies on the
        // late connection until the next query is due. If the server has only stalled, the end of
        // the stall is then noticed without a delay.
        if let Ok(Some(caught_up)) = timeout_at(next_query_at, self.catch_up()).await {
            return Ok(caught_up);
        }
        self.grace.note_failure_to_connect(&cause);
        if self.grace.is_over() {
            self.connection = None;
        }
        Err(cause)
    }

    /// Discards the outstanding replies of the late connection as they arrive, and then returns the
    /// connection. Returns `None` if there is no connection, or if it breaks. If the future is
    /// dropped, the connection stays in `self`.
    async fn catch_up(&mut self) -> Option<Connection<S>> {
        let skipped = self.connection.as_mut()?.skip_owed_replies().await;
        let connection = self.connection.take();
        skipped.ok().and(connection)
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::cause::CauseKind;
    use crate::client::patience::timed_out;
    use crate::client::resp::Frame;

    type Kept = KeptConnection<DuplexStream>;
    type Connected = Result<Connection<DuplexStream>, Cause>;

    /// Returns a connection, and the server's end of its stream.
    fn pair() -> (Connected, DuplexStream) {
        let (client, server) = duplex(4096);
        (Ok(Connection::over(client)), server)
    }

    fn no_descriptor() -> impl Future<Output = Connected> {
        ready(Err(Cause::other("too many open files")))
    }

    /// Sends two commands, and returns the reply to the second.
    async fn query(kept: &mut Kept, new: impl Future<Output = Connected>) -> Result<i64, Cause> {
        let connection = kept.begin_query(new).await?;
        let asking = async {
            connection.requests().command(1).arg("A");
            connection.requests().command(1).arg("B");
            connection.reply().await?;
            match connection.reply().await? {
                Frame::Integer(number) => Ok(number),
                _ => Err(Cause::other("no number")),
            }
        };
        let answer = timeout(INTERVAL, asking).await;
        let answer = answer.unwrap_or_else(|_| Err(timed_out("answer", INTERVAL)));
        kept.end_query(&answer);
        answer
    }

    /// Returns a late connection, whose server has sent only the bytes `in_time` before the
    /// deadline, and the server's end of its stream.
    async fn late(in_time: &str) -> (Kept, DuplexStream) {
        let (connection, mut server) = pair();
        server.write_all(in_time.as_bytes()).await.unwrap();
        let mut kept = Kept::default();
        let missed = query(&mut kept, ready(connection)).await.unwrap_err();
        assert_eq!(missed.kind, CauseKind::TimedOut);
        (kept, server)
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_reply_answers_no_later_query() {
        let replies = ":1\r\n>1\r\n+push\r\n:1\r\n";
        for cut in 0..replies.len() {
            let (in_time, too_late) = replies.split_at(cut);
            let (mut kept, mut server) = late(in_time).await;

            let wakes = async {
                sleep(INTERVAL / 2).await;
                server.write_all(too_late.as_bytes()).await.unwrap();
                sleep(INTERVAL / 2).await;
                server.write_all(b":2\r\n:2\r\n").await.unwrap();
            };
            let (answer, ()) = tokio::join!(query(&mut kept, no_descriptor()), wakes);

            assert_eq!(answer, Ok(2), "{in_time:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_connection_replaces_a_silent_or_broken_one() {
        for is_broken in [false, true] {
            let (mut kept, mut old_server) = late("").await;
            if is_broken {
                old_server.shutdown().await.unwrap();
            }
            let (new, mut server) = pair();

            server.write_all(b":2\r\n:2\r\n").await.unwrap();
            let began = Instant::now();
            assert_eq!(query(&mut kept, ready(new)).await, Ok(2));
            assert_eq!(began.elapsed(), Duration::ZERO);

            let closed = timeout(INTERVAL, old_server.read_to_end(&mut Vec::new())).await.is_ok();
            assert!(closed);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_connection_is_used_while_a_new_one_hangs() {
        let (mut kept, mut server) = late("").await;
        server.write_all(b":1\r\n:1\r\n:2\r\n:2\r\n").await.unwrap();
        assert_eq!(query(&mut kept, pending()).await, Ok(2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_connection_is_closed_sooner_if_a_new_one_may_need_its_descriptor() {
        let stalled = timed_out("connection", INTERVAL);
        let no_descriptor = no_descriptor().await.err().unwrap();
        for (cause, queries) in [(stalled, 31), (no_descriptor, 6)] {
            let (mut kept, _server) = late("").await;
            for _ in 0..queries {
                assert!(kept.is_late());
                query(&mut kept, ready(Err(cause.clone()))).await.unwrap_err();
            }
            assert!(!kept.is_open());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_wrong_reply_closes_the_connection() {
        let (mut kept, mut server) = late("").await;
        server.write_all(b":1\r\n:1\r\n-NOAUTH\r\n-NOAUTH\r\n").await.unwrap();
        assert_eq!(query(&mut kept, pending()).await, Err(Cause::other("no number")));
        assert!(!kept.is_open());
    }
}
