//! Runs a statement, and retries it if PostgreSQL has rejected it for a temporary reason or has
//! closed its connection.

use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use sqlx::pool::PoolConnection;
use sqlx::{Any, Connection, Database, Pool, SqlSafeStr};
use tokio::time::{Instant, sleep, timeout};

use super::cache::StatementCache;
use super::connecting::ConnectionProbe;
use super::lent::{Lent, SILENCE, close_idle};
use super::permission;
use super::pooler::Pooler;
use super::queue::Queue;
use super::statement::{Preparation, RunStatement, Statement, StatementResult};
use crate::BoxError;
use crate::records::store::cleanup::EveryMinute;
use crate::records::store::overdue::Overdue;

/// The maximum number of tries of one statement, including the first.
const MAX_RUNS: u32 = 5;

/// If even new connections reach a read-only server, the store stops reconnecting for this long.
const READ_ONLY_PAUSE: Duration = Duration::from_secs(1);

/// Begins a transaction for one statement. Each statement is atomic by itself, so a stricter
/// isolation level would only add serialization failures.
const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED";

const READ_ONLY: &str = "this PostgreSQL server is read-only, like a standby, an old primary, or \
                         a managed database with a full disk: connect the store to a primary that \
                         accepts writes and has this database, because another database lacks the \
                         records";

/// The state that the clones of a store share.
#[derive(Debug, Default)]
pub(super) struct StoreState {
    pub(super) pooler: Pooler,
    /// True if reads do not start the pooler probe. They run in a transaction until a write has.
    pub(super) defers_pooler_probe: AtomicBool,
    /// Until this time, the store does not reconnect when the server turns out to be read-only. The
    /// store has just tried new connections, and they have reached a read-only server too.
    read_only_until: Mutex<Option<Instant>>,
    pub(super) cleanup: Mutex<EveryMinute>,
    pub(super) overdue: Overdue,
    pub(super) probe: ConnectionProbe,
    /// `None` unless the store has opened its own pool for PostgreSQL.
    pub(super) queue: Option<Queue<Any>>,
}

impl StoreState {
    pub(super) fn new(probe: ConnectionProbe, queue: Option<Queue<Any>>) -> Self {
        Self { probe, queue, ..Self::default() }
    }
}

pub(super) async fn run<DB>(
    pool: &Pool<DB>,
    queue: Option<&Queue<DB>>,
    state: &StoreState,
    mut statement: Statement,
) -> Result<StatementResult, sqlx::Error>
where
    DB: Database<Connection: RunStatement + StatementCache>,
{
    // `unknown_write` keeps the error of a try whose write may have been applied. That error is
    // returned instead of a later try's error, which could wrongly say that nothing was written.
    let mut unknown_write = None;
    let answer = run_until_answered(pool, queue, state, &mut statement, &mut unknown_write).await;
    answer.map_err(|error| state.pooler.explain_refusal(unknown_write.unwrap_or(error)))
}

async fn run_until_answered<DB>(
    pool: &Pool<DB>,
    queue: Option<&Queue<DB>>,
    state: &StoreState,
    statement: &mut Statement,
    unknown_write: &mut Option<sqlx::Error>,
) -> Result<StatementResult, sqlx::Error>
where
    DB: Database<Connection: RunStatement + StatementCache>,
{
    let began = Instant::now();
    // Never close idle SQLite connections, because an in-memory database would be lost.
    let mut silence = Silence { pool, left: state.probe.is_postgres.then_some(SILENCE) };
    let mut needs_ping = !statement.is_repeatable();
    let mut needs_transaction = false;
    let mut runs = 0;
    loop {
        let options = pool.connect_options();
        let mut lent = Lent::new(pool, None);
        let acquire = acquire(&mut lent, pool, queue, needs_ping);
        let connection = silence.during(pin!(state.probe.wait_for(&*options, acquire))).await?;
        let is_postgres = connection.is_postgres();
        let is_first_try_of_read = !statement.is_write() && !needs_ping;
        let skips_probe = is_first_try_of_read && state.defers_pooler_probe.load(Ordering::Relaxed);
        if is_postgres && !skips_probe {
            state.pooler.probe::<DB>(&options, began).await;
            // Until the pooler probe has ended, statements run in a transaction, and a pooler that
            // forbids transactions closes the connection. The first try of a repeatable statement
            // can risk that, because it is simply retried. `needs_ping` means that the statement is
            // not repeatable or has already lost a connection, so it waits for the end of the
            // probe.
            if needs_ping {
                state.pooler.end_of_probe().await;
            }
        }
        let run_once = async {
            let is_kept =
                !is_postgres || state.pooler.keeps_statements(connection, &options).await?;
            if is_kept && !needs_transaction {
                connection.run(statement, Preparation::Kept).await
            } else {
                run_in_transaction::<DB>(connection, statement).await
            }
        };
        let answer = silence.during(pin!(run_once)).await;
        lent.is_answered = true;
        runs += 1;
        let (refusal, error) = match answer {
            Ok(answer) if !answer.may_be_outdated() => {
                if let Some(queue) = queue {
                    queue.pass_on(lent);
                }
                return Ok(answer);
            }
            Ok(_) => (Refusal::ReadOnly, sqlx::Error::Configuration(READ_ONLY.into())),
            Err(error) => match Refusal::of(&error) {
                Some(refusal) => (refusal, error),
                None if is_postgres && is_disconnected(&error) => {
                    drop(lent.connection.take().map(PoolConnection::detach));
                    if !statement.is_repeatable() || runs == MAX_RUNS {
                        return Err(error);
                    }
                    *unknown_write = statement.is_write().then_some(error);
                    statement.mark_repeated();
                    // The server may have closed the other idle connections too, so ping the next
                    // connection before it is used.
                    needs_ping = true;
                    continue;
                }
                None => return Err(error),
            },
        };
        match refusal {
            Refusal::ReadOnly => {
                let mut until = state.read_only_until.lock();
                if until.is_some_and(|until| Instant::now() < until) {
                    return Err(error);
                }
                if let Some(mut outdated) = lent.connection.take() {
                    outdated.close_on_drop();
                }
                close_idle(pool);
                if runs == MAX_RUNS {
                    *until = Some(Instant::now() + READ_ONLY_PAUSE);
                }
            }
            Refusal::Conflict => needs_transaction = true,
            Refusal::LostStatement => state.pooler.note_lost_statement(),
        }
        drop(lent);
        if runs == MAX_RUNS {
            return Err(error);
        }
        // A random pause makes it unlikely that two conflicting statements collide again.
        sleep(Duration::from_millis(fastrand::u64(0..5 * u64::from(runs)))).await;
    }
}

/// Acquires a connection, through `queue` if there is one. The connection is stored in `lent`, and
/// a reference to it is returned.
async fn acquire<'l, DB: Database<Connection: RunStatement>>(
    lent: &'l mut Lent<DB>,
    pool: &Pool<DB>,
    queue: Option<&Queue<DB>>,
    needs_ping: bool,
) -> Result<&'l mut DB::Connection, sqlx::Error> {
    if let Some(queue) = queue {
        *lent = queue.wait(pool).await?;
    }
    lent.acquire(needs_ping).await
}

async fn run_in_transaction<DB>(
    connection: &mut DB::Connection,
    statement: &Statement,
) -> Result<StatementResult, sqlx::Error>
where
    DB: Database<Connection: RunStatement>,
{
    let mut transaction = connection.begin_with(BEGIN.into_sql_str()).await?;
    let answer = transaction.run(statement, Preparation::Once).await?;
    transaction.commit().await?;
    Ok(answer)
}

/// Adds up the time for which one statement waits for the database. When the total reaches
/// [`SILENCE`], the idle connections of the pool are closed, because they are probably dead too.
struct Silence<'p, DB: Database> {
    pool: &'p Pool<DB>,
    /// The time that remains until the idle connections are closed. `None` if they have already
    /// been closed, or if the database is SQLite.
    left: Option<Duration>,
}

impl<DB: Database> Silence<'_, DB> {
    async fn during<F: Future>(&mut self, mut step: Pin<&mut F>) -> F::Output {
        if let Some(left) = self.left.take() {
            let began = Instant::now();
            if let Ok(output) = timeout(left, &mut step).await {
                self.left = Some(left.saturating_sub(began.elapsed()));
                return output;
            }
            close_idle(self.pool);
        }
        step.await
    }
}

/// A reason why PostgreSQL has rejected a statement that may succeed if it is retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Refusal {
    /// The server is read-only, like an old primary after a failover.
    ReadOnly,
    /// A serialization failure or a deadlock with another transaction.
    Conflict,
    /// A pooler has sent the statement to a PostgreSQL backend whose prepared statements differ
    /// from those that the connection expects.
    LostStatement,
}

impl Refusal {
    fn of(error: &sqlx::Error) -> Option<Self> {
        let error = error.as_database_error()?;
        match &*error.code()? {
            "25006" => Some(Self::ReadOnly),
            "40001" | "40P01" => Some(Self::Conflict),
            "26000" | "42P05" => Some(Self::LostStatement),
            // 08P01 is any protocol violation, and poolers also use it for errors with an unknown
            // outcome. It means a lost prepared statement only if the message names one. The names
            // that SQLx gives its statements begin with `sqlx_s_`.
            "08P01" if error.message().contains("sqlx_s_") => Some(Self::LostStatement),
            _ => None,
        }
    }
}

/// Returns whether the connection has ended: an I/O error, or a SQLSTATE for a connection failure
/// (08…) or a shutdown (57P…).
fn is_disconnected(error: &sqlx::Error) -> bool {
    let code = error.as_database_error().and_then(|error| error.code());
    matches!(error, sqlx::Error::Io(_))
        || code.is_some_and(|code| code.starts_with("08") || code.starts_with("57P"))
}

/// Returns whether the error proves that the statement had no effect. A lost connection and
/// SQLSTATE 40003 (`statement_completion_unknown`) prove nothing.
pub(crate) fn is_refused(error: &BoxError) -> bool {
    let error = error.downcast_ref::<sqlx::Error>().filter(|error| !is_disconnected(error));
    let code = error.and_then(sqlx::Error::as_database_error).and_then(|error| error.code());
    code.is_some_and(|code| code != "40003") || error.is_some_and(permission::is_missing)
}
