//! A connection that a statement has borrowed from the pool, and how it is returned or closed
//! afterwards.

use std::time::Duration;

use sqlx::pool::PoolConnection;
use sqlx::{Connection, Database, Pool};
use tokio::runtime::Handle;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

use super::statement::RunStatement;

/// If a statement gets no reply for this long, the pool's idle connections are presumed dead and
/// are closed. The time is shorter than `STORE_WAIT`, after which the request gets a 503, so the
/// client's retry gets a new connection. Time spent waiting for the pooler probe does not count.
pub(super) const SILENCE: Duration = Duration::from_secs(4);

/// If a statement is cancelled before its reply arrives, its connection waits this long for the
/// reply, and is then closed.
const LATE_ANSWER_WAIT: Duration = Duration::from_secs(10);

/// A pooled connection that is running a statement. If it is dropped before the reply, a task waits
/// up to [`LATE_ANSWER_WAIT`] for that reply, and closes the connection if none comes.
///
/// SQLx would wait without a limit, so a dead server would exhaust the pool. Closing the connection
/// at once would exhaust the server instead. A stalled server keeps running the statements of
/// closed connections, and each request would add another such statement.
pub(super) struct Lent<DB: Database<Connection: RunStatement>> {
    pool: Pool<DB>,
    pub(super) connection: Option<PoolConnection<DB>>,
    /// True if the statement has ended, so that no reply is outstanding on the connection.
    pub(super) is_answered: bool,
    /// How many times a `Queue` has passed the connection to another statement since it left the
    /// pool.
    pub(super) passes: u32,
    /// The permit from `Queue::places`, if the store has a `Queue`. It is released only when the
    /// connection is back in the pool or is closed.
    place: Option<OwnedSemaphorePermit>,
}

impl<DB: Database<Connection: RunStatement>> Lent<DB> {
    /// Creates a `Lent` without a connection. Call [`acquire`](Self::acquire) to get one.
    pub(super) fn new(pool: &Pool<DB>, place: Option<OwnedSemaphorePermit>) -> Self {
        Self { pool: pool.clone(), connection: None, is_answered: false, passes: 0, place }
    }

    /// Returns the connection for the next statement.
    ///
    /// If a `Queue` has passed on a connection, it is used without a ping, because it has just
    /// answered another statement. Otherwise the connection comes from the pool. With `needs_ping`,
    /// it is pinged first, and is replaced if the ping fails. At most `max_connections` connections
    /// are discarded in this way.
    pub(super) async fn acquire(
        &mut self,
        needs_ping: bool,
    ) -> Result<&mut DB::Connection, sqlx::Error> {
        self.is_answered = false;
        if let Some(passed) = self.connection.take() {
            return Ok(self.connection.insert(passed));
        }
        let options = self.pool.options();
        if needs_ping && !options.get_test_before_acquire() {
            for _ in 0..options.get_max_connections() {
                let is_open =
                    self.connection.insert(self.pool.acquire().await?).ping().await.is_ok();
                match self.connection.take() {
                    Some(open) if is_open => return Ok(self.connection.insert(open)),
                    closed => drop(closed.map(PoolConnection::detach)),
                }
            }
        }
        // `try_acquire` would be faster because it skips the pool's ping. But it also skips the
        // application's `before_acquire`, which may select a schema or a role.
        Ok(self.connection.insert(self.pool.acquire().await?))
    }
}

impl<DB: Database<Connection: RunStatement>> Drop for Lent<DB> {
    fn drop(&mut self) {
        // Never close a SQLite connection, because an in-memory database would be lost.
        let Some(mut connection) = self.connection.take().filter(|it| it.is_postgres()) else {
            return;
        };
        let Ok(runtime) = Handle::try_current() else { return drop(connection.detach()) };
        let place = self.place.take();
        if self.is_answered {
            runtime.spawn(async move {
                give_back(connection).await;
                drop(place);
            });
            return;
        }
        let pool = self.pool.clone();
        let mut closed = self.pool.close_event();
        runtime.spawn(async move {
            let answered = closed.do_until(timeout(LATE_ANSWER_WAIT, connection.ping())).await;
            match answered {
                Ok(Ok(Ok(()))) => give_back(connection).await,
                _ => drop(connection.detach()),
            }
            // If the server has not replied, its idle connections are probably dead too. `run`
            // closes them after `SILENCE`, but the future of `run` may have been dropped before
            // that time.
            if matches!(answered, Ok(Err(_))) {
                close_idle(&pool);
            }
            drop(place);
        });
    }
}

/// Closes the idle connections of a pool, after one connection has timed out or has reached a
/// read-only server. The idle connections probably go to the same server, and the pool would keep
/// them for up to half an hour.
pub(super) fn close_idle<DB: Database>(pool: &Pool<DB>) {
    while let Some(mut connection) = pool.try_acquire() {
        connection.close_on_drop();
    }
}

/// Returns a connection to its pool, or closes it if that takes longer than [`SILENCE`].
///
/// SQLx pings each returned connection without a timeout, so a dead connection would count toward
/// the size of the pool until TCP gives up. No option or hook of a pool covers that ping. The only
/// way to put a timeout on it is the undocumented `return_to_pool`, whose future owns the
/// connection.
async fn give_back<DB: Database>(mut connection: PoolConnection<DB>) {
    _ = timeout(SILENCE, connection.return_to_pool()).await;
}
