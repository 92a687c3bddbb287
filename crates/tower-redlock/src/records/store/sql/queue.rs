//! While the pool is exhausted, passes a connection directly from a statement that has succeeded to
//! the next waiting statement.
//!
//! SQLx pings each connection that returns to its pool. The ping is a round trip, so it occupies
//! the connection for about as long as a statement does. Passing the connection on saves that ping.
//! The store uses a [`Queue`] only for a pool that it has opened itself, because the application's
//! pool may have hooks and other users, which the queue would bypass.
//!
//! Statements wait in the `Queue`, and call `Pool::acquire` only when the pool has room for them.
//! If they waited in `acquire`, a statement that is passed a connection would have to cancel its
//! `acquire`, which may be in the middle of opening a new connection.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use sqlx::{Database, Pool};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

use super::lent::Lent;
use super::statement::RunStatement;

/// After a connection has been passed on this many times, it returns to its pool, so that the pool
/// can close it if it has reached its `max_lifetime`.
const MAX_PASSES: u32 = 100;

pub(super) struct Queue<DB: Database<Connection: RunStatement>> {
    /// A semaphore with one permit for each of the pool's `max_connections`. A statement that holds
    /// a permit can get a connection from the pool without waiting for another statement.
    places: Arc<Semaphore>,
    /// The statements that wait for a permit or for a passed connection, oldest first.
    waiting: Mutex<VecDeque<oneshot::Sender<Lent<DB>>>>,
}

impl<DB: Database<Connection: RunStatement>> Queue<DB> {
    pub(super) fn of(pool: &Pool<DB>) -> Self {
        let places = Semaphore::new(pool.options().get_max_connections() as usize);
        Self { places: Arc::new(places), waiting: Mutex::default() }
    }

    /// Waits for a permit of `places`, or until another statement passes on its connection. In the
    /// first case, the returned [`Lent`] still has to acquire its connection from the pool.
    pub(super) async fn wait(&self, pool: &Pool<DB>) -> Result<Lent<DB>, sqlx::Error> {
        if let Ok(place) = Arc::clone(&self.places).try_acquire_owned() {
            return Ok(Lent::new(pool, Some(place)));
        }
        let passed = self.join();
        let turn = async {
            tokio::select! {
                biased;
                Ok(lent) = passed => lent,
                place = Arc::clone(&self.places).acquire_owned() => Lent::new(pool, place.ok()),
            }
        };
        let limit = pool.options().get_acquire_timeout();
        timeout(limit, turn).await.map_err(|_| sqlx::Error::PoolTimedOut)
    }

    /// Gives a connection whose statement has succeeded to the oldest waiting statement. If none
    /// waits, the connection returns to its pool.
    pub(super) fn pass_on(&self, mut lent: Lent<DB>) {
        if lent.passes == MAX_PASSES {
            return;
        }
        lent.passes += 1;
        while let Some(next) = self.next() {
            match next.send(lent) {
                Ok(()) => return,
                Err(unwanted) => lent = unwanted,
            }
        }
    }

    fn join(&self) -> oneshot::Receiver<Lent<DB>> {
        let (sender, passed) = oneshot::channel();
        let mut waiting = self.waiting.lock();
        // Remove the statements that have stopped waiting. `pass_on` removes them too, but it is
        // never called during an outage, so the queue would keep growing.
        while waiting.front().is_some_and(oneshot::Sender::is_closed) {
            waiting.pop_front();
        }
        waiting.push_back(sender);
        passed
    }

    fn next(&self) -> Option<oneshot::Sender<Lent<DB>>> {
        self.waiting.lock().pop_front()
    }
}

impl<DB: Database<Connection: RunStatement>> fmt::Debug for Queue<DB> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queue").finish_non_exhaustive()
    }
}

#[cfg(all(test, feature = "postgres"))]
mod tests {
    use std::collections::HashSet;
    use std::time::Duration;

    use futures_util::future::join_all;
    use redlock_tests::{HANG, Postgres, eventually};
    use sqlx::any::AnyPoolOptions;

    use super::super::statement::Statement;
    use super::super::{SqlRecords, connecting};
    use super::MAX_PASSES;

    #[tokio::test]
    async fn a_connection_ends_after_its_max_lifetime_although_statements_always_wait_for_it() {
        let server = Postgres::start();
        let url = server.url("postgres");
        connecting::install_drivers();
        let options = AnyPoolOptions::new().max_connections(1).acquire_timeout(HANG);
        let options = options.max_lifetime(Duration::from_millis(1));
        let pool = eventually(HANG, "PostgreSQL", async || options.clone().connect(&url).await);
        let records = SqlRecords::on_own_pool(pool.await);
        let session = async |_| {
            let answer = records.run(Statement::texts("SELECT pg_backend_pid()::text")).await;
            answer.unwrap().texts
        };

        let sessions = join_all((0..3 * (MAX_PASSES + 1)).map(session)).await;

        assert_eq!(sessions.iter().collect::<HashSet<_>>().len(), 3);
    }
}
