//! Passes a connection that has just answered to the next statement, while the pool is exhausted.
//!
//! SQLx pings each connection that returns to its pool, which occupies the connection for as long as
//! a statement does. Only a pool that the store has opened has a queue, because that of an
//! application may have hooks and other users.
//!
//! Statements wait here and not in the pool. A statement that got a connection while it waited in
//! the pool would have to drop its `acquire`, which may just be opening another one.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use sqlx::{Database, Pool};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

use super::lent::Lent;
use super::statement::RunStatement;

/// After this many passes, a connection returns to its pool, which closes it if it has reached its
/// `max_lifetime`.
const MAX_PASSES: u32 = 100;

pub(super) struct Queue<DB: Database<Connection: RunStatement>> {
    /// One permit for each connection that the pool can hand out without a wait for another.
    places: Arc<Semaphore>,
    /// The statements that wait for a place, the oldest first.
    waiting: Mutex<VecDeque<oneshot::Sender<Lent<DB>>>>,
}

impl<DB: Database<Connection: RunStatement>> Queue<DB> {
    pub(super) fn of(pool: &Pool<DB>) -> Self {
        let places = Semaphore::new(pool.options().get_max_connections() as usize);
        Self { places: Arc::new(places), waiting: Mutex::default() }
    }

    /// Waits for a free place in the pool, or for the connection of another statement.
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
        // In an outage no connection is passed on, so the statements that have left are removed here.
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
