//! Finds out whether a pooler between the store and PostgreSQL loses prepared statements.
//!
//! A pooler such as PgBouncer with `pool_mode = transaction` may assign a different PostgreSQL
//! server process (a *backend*) to a client's connection after each transaction. Before PgBouncer
//! 1.21, the new backend does not know the statements that the connection has prepared. It may even
//! have prepared another statement under the same name, and run that other statement.
//!
//! The *pooler probe* tests for this once for each store, with two extra connections. The first
//! connection prepares a statement. The second one opens a transaction, to occupy the backend that
//! has the statement. The first connection then runs its statement again, which fails if a pooler
//! has given it a backend without the statement.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::try_join;
use parking_lot::Mutex;
use sqlx::{ConnectOptions, Connection, Database};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::cache::StatementCache;
use super::statement::{Preparation, RunStatement, Statement};

/// The statement that tests whether prepared statements survive. Its parameter list is unusual on
/// purpose: if a pooler runs another prepared statement in its place, the parameters don't fit, so
/// the other statement fails instead of running.
const PROBE: &str =
    "SELECT $1::bytea, $2::bytea, $3::bytea, $4::bytea, $5::bytea, $6::text, $7::bigint";

/// How many times the probe runs its test, because a single test can miss a pooler that happens to
/// pick the same backend twice.
const PROBES: u32 = 3;

/// The maximum number of times that the probe restarts after losing a connection.
const MAX_RESTARTS: u32 = 2;

/// The time limit for each step of the probe. The probe uses two connections, so it would hang
/// behind a pooler with only one backend.
const DEADLINE: Duration = Duration::from_secs(2);

/// If the timeout of a step fires more than this long after its deadline, the probe's task was
/// suspended, so the timeout says nothing about the database.
const MAX_TIMER_DELAY: Duration = Duration::from_millis(500);

/// The time after which a probe counts as stalled. It allows one [`DEADLINE`] for each step: one to
/// connect, one to check the statement cache, four in each of the [`PROBES`] tests, and one to
/// spare. A probe can take longer only if its runtime runs no tasks, as between two calls of
/// `block_on`.
const STALL_TIMEOUT: Duration = DEADLINE.saturating_mul(3 + 4 * PROBES);

/// How long a statement waits for the probe, counted from the start of the statement or of the
/// probe, whichever is earlier.
///
/// The probe should end before the first response is sent. A serverless platform may freeze the
/// process after a response, which would leave the probe's transactions open. Three seconds are
/// enough for the probe's 30 round trips at about 85 ms each. With a more distant database, the
/// statement still has two of the five seconds of `STORE_WAIT` for itself.
///
/// If the probe restarts, the time of the restart counts as its start, because a restart often
/// follows a freeze.
const MAX_WAIT: Duration = Duration::from_secs(3);

type Options<DB> = <<DB as Database>::Connection as Connection>::Options;

/// What a store knows about its pooler. The probe runs in a task, because it can take longer than
/// any request. Dropping this value aborts that task.
#[derive(Debug, Default)]
pub(super) struct Pooler {
    findings: Arc<Findings>,
    probe: Mutex<Option<Probe>>,
}

#[derive(Debug, Default)]
struct Findings {
    is_probed: AtomicBool,
    loses_statements: AtomicBool,
    is_cache_off: OnceLock<bool>,
}

#[derive(Debug)]
struct Probe {
    /// The time at which the probe started or last restarted. This channel closes when the probe's
    /// task ends, or is dropped with its runtime.
    began: watch::Receiver<Instant>,
    _task: JoinSet<()>,
}

/// Why the probe has no result.
enum Interruption {
    /// The database has not answered, or a pooler has no free backend. The probe is not repeated,
    /// and the store notices a pooler only when a statement fails.
    Timeout,
    /// The process was frozen, or its runtime ran no tasks. That says nothing about the database,
    /// so the next statement starts the probe again.
    Suspension,
    /// A connection was closed, for example by `idle_in_transaction_session_timeout`. That says
    /// nothing about a pooler, so the probe restarts on new connections, up to [`MAX_RESTARTS`]
    /// times.
    Disconnect,
}

impl Pooler {
    pub(super) fn is_probed(&self) -> bool {
        self.findings.is_probed.load(Ordering::Acquire)
    }

    pub(super) fn loses_statements(&self) -> bool {
        self.findings.loses_statements.load(Ordering::Relaxed)
    }

    /// Returns true if a statement may run outside of a transaction, as a cached prepared statement
    /// ([`Preparation::Kept`]).
    ///
    /// Returns false before the probe has ended, if a pooler is known to lose statements, or if
    /// SQLx's statement cache is off. In these cases, a pooler could run another statement in its
    /// place.
    pub(super) async fn keeps_statements<C: StatementCache>(
        &self,
        connection: &mut C,
        options: &C::Options,
    ) -> Result<bool, sqlx::Error> {
        if !self.is_probed() || self.loses_statements() {
            return Ok(false);
        }
        // The probe has usually checked the cache already. This call needs a round trip only if the
        // probe ended before that step.
        Ok(!self.findings.ask_about_cache(connection, options).await?)
    }

    pub(super) fn note_lost_statement(&self) {
        self.findings.note_lost_statement();
    }

    /// Starts the probe unless it is running or has ended, and waits for it until [`MAX_WAIT`] is
    /// over. `statement_began` is the time at which the calling statement began.
    ///
    /// Call this only after the pool has connected, because a probe that can't connect is not
    /// repeated.
    pub(super) async fn probe<DB>(&self, options: &Arc<Options<DB>>, statement_began: Instant)
    where
        DB: Database<Connection: RunStatement + StatementCache>,
    {
        if !self.is_probed() {
            self.begin_probe::<DB>(options);
            self.wait_for_probe(|began| began.min(statement_began) + MAX_WAIT).await;
        }
    }

    /// Waits until the task of the probe has ended or has stalled.
    pub(super) async fn end_of_probe(&self) {
        self.wait_for_probe(|began| began + STALL_TIMEOUT).await;
    }

    /// Adds advice to the error if it seems to come from a pooler that forbids transactions, which
    /// the store needs while SQLx's statement cache is off. The advice says "if", because PgBouncer
    /// gives all its errors the code 08P01, so the cause may be a different one.
    pub(super) fn explain_refusal(&self, error: sqlx::Error) -> sqlx::Error {
        let code = error.as_database_error().and_then(|error| error.code());
        let is_of_pooler = code.is_some_and(|code| code == "08P01");
        if !is_of_pooler || self.findings.is_cache_off.get() != Some(&true) {
            return error;
        }
        let fix = format!(
            "{error}; the store needs transactions while SQLx's statement cache is off: if your \
             pooler forbids them, turn the cache on, and use PgBouncer 1.21 or later with \
             `max_prepared_statements`"
        );
        sqlx::Error::Configuration(fix.into())
    }

    fn begin_probe<DB>(&self, options: &Arc<Options<DB>>)
    where
        DB: Database<Connection: RunStatement + StatementCache>,
    {
        let mut probe = self.probe.lock();
        // Check `is_running` before `is_probed`. The task sets `is_probed` and then ends, so in the
        // opposite order a task that ends between the two checks would be started again.
        if probe.as_ref().is_some_and(Probe::is_running) || self.is_probed() {
            return;
        }
        let options = Arc::clone(options);
        let findings = Arc::clone(&self.findings);
        let (restarts, began) = watch::channel(Instant::now());
        let find_out = async move {
            for restarts_left in (0..=MAX_RESTARTS).rev() {
                match loses_statements::<DB>(&options, &findings).await {
                    Ok(true) => findings.note_lost_statement(),
                    Err(Interruption::Disconnect) if restarts_left > 0 => {
                        restarts.send_replace(Instant::now());
                        continue;
                    }
                    Ok(false) | Err(Interruption::Timeout | Interruption::Disconnect) => {}
                    Err(Interruption::Suspension) => return,
                }
                break;
            }
            findings.is_probed.store(true, Ordering::Release);
        };
        let mut task = JoinSet::new();
        task.spawn(find_out);
        *probe = Some(Probe { began, _task: task });
    }

    /// Waits until the probe's task ends, or until a deadline. `deadline` computes it from the
    /// start time of the probe, and is called again each time the probe restarts.
    async fn wait_for_probe(&self, deadline: impl Fn(Instant) -> Instant) {
        let began = self.probe.lock().as_ref().map(|probe| probe.began.clone());
        let Some(mut began) = began else { return };
        loop {
            let deadline = deadline(*began.borrow_and_update());
            let has_begun_again = matches!(timeout_at(deadline, began.changed()).await, Ok(Ok(())));
            if !has_begun_again {
                return;
            }
        }
    }
}

impl Findings {
    /// Returns whether SQLx's cache is off, and remembers the answer for all connections.
    async fn ask_about_cache<C: StatementCache>(
        &self,
        connection: &mut C,
        options: &C::Options,
    ) -> Result<bool, sqlx::Error> {
        if let Some(is_off) = self.is_cache_off.get() {
            return Ok(*is_off);
        }
        let is_off = connection.is_cache_off(options, PROBE).await?;
        Ok(*self.is_cache_off.get_or_init(|| is_off))
    }

    fn note_lost_statement(&self) {
        if !self.loses_statements.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "a pooler between this service and PostgreSQL loses prepared statements, so the \
                 store is slower, and statements of the application may fail: use PgBouncer 1.21 \
                 or later with `max_prepared_statements`"
            );
        }
    }
}

impl Probe {
    fn is_running(&self) -> bool {
        let has_task = self.began.has_changed().is_ok();
        has_task && self.began.borrow().elapsed() < STALL_TIMEOUT
    }
}

/// Runs the probe, and returns true if a pooler loses prepared statements. Returns false if the
/// probe can't connect, or if SQLx's statement cache is off, so that there are no statements to
/// lose.
async fn loses_statements<DB>(
    options: &Options<DB>,
    findings: &Findings,
) -> Result<bool, Interruption>
where
    DB: Database<Connection: RunStatement + StatementCache>,
{
    // Open both connections concurrently. With a distant database, opening one after the other
    // would exceed `DEADLINE`.
    let connect = try_join(options.connect(), options.connect());
    let Ok((mut one, mut other)) = in_time(connect).await? else { return Ok(false) };
    match in_time(findings.ask_about_cache(&mut one, options)).await? {
        Ok(true) => return Ok(false),
        Ok(false) => {}
        Err(error) => return proves_pooler(&error, &mut one).await,
    }
    let probe = (0..5).fold(Statement::write(PROBE), |probe, _| probe.bytes("redlock"));
    let probe = probe.text(String::new()).number(0);
    for _ in 0..PROBES {
        if let Err(error) = in_time(one.run(&probe, Preparation::Kept)).await? {
            return proves_pooler(&error, &mut one).await;
        }
        // Occupy the backend that has prepared the statement, so that a pooler has to give `one`
        // another backend.
        let Ok(transaction) = in_time(other.begin()).await? else { return Ok(false) };
        // Run the probe in a transaction. Outside of a transaction, SQLx would silently prepare a
        // lost statement again.
        let again = async {
            let mut inside = one.begin().await?;
            inside.run(&probe, Preparation::Kept).await?;
            inside.rollback().await
        };
        if let Err(error) = in_time(again).await? {
            return proves_pooler(&error, &mut one).await;
        }
        if in_time(transaction.rollback()).await?.is_err() {
            // The transaction of `other` may have been ended early. It then did not occupy the
            // backend, and the test proves nothing.
            return Err(Interruption::Disconnect);
        }
    }
    Ok(false)
}

/// Returns true if `error` shows that a pooler has lost the [`PROBE`] statement.
///
/// A server also sends an error when it closes a connection, and the error codes of the two cases
/// overlap. So this function pings the connection: a database error on a connection that still
/// works is attributed to a pooler.
async fn proves_pooler(
    error: &sqlx::Error,
    connection: &mut impl Connection,
) -> Result<bool, Interruption> {
    match in_time(connection.ping()).await {
        Ok(Ok(())) => Ok(error.as_database_error().is_some()),
        Err(Interruption::Suspension) => Err(Interruption::Suspension),
        Ok(Err(_)) | Err(_) => Err(Interruption::Disconnect),
    }
}

/// Runs one step of the probe within its [`DEADLINE`].
async fn in_time<T>(step: impl Future<Output = T>) -> Result<T, Interruption> {
    let deadline = Instant::now() + DEADLINE;
    match timeout_at(deadline, step).await {
        Ok(result) => Ok(result),
        Err(_) if deadline.elapsed() > MAX_TIMER_DELAY => Err(Interruption::Suspension),
        Err(_) => Err(Interruption::Timeout),
    }
}

/// If `message` says that PgBouncer has rejected a startup parameter, returns an explanation with
/// advice. The message is compared because PgBouncer uses the same code for all its errors.
///
/// PgBouncer can be told to ignore a parameter, and then drops it. That is harmless only for
/// `extra_float_digits`, which SQLx sends by itself, so only for this parameter does the advice
/// suggest it.
pub(super) fn explanation(message: &str) -> Option<&'static str> {
    let parameter = message.strip_prefix("unsupported startup parameter")?;
    Some(if parameter.ends_with(": extra_float_digits") {
        "PgBouncer refuses a startup parameter of SQLx: add `extra_float_digits` to the list \
         `ignore_startup_parameters` in pgbouncer.ini"
    } else {
        "PgBouncer refuses a startup parameter, such as `options` of the URL, and if it ignores \
         that, the store can lose its `search_path` and miss its records: follow \"Poolers\" in \
         the docs of `SqlRecords`"
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_about_a_startup_parameter_names_the_setting_of_the_pooler() {
        let error = explanation("unsupported startup parameter: extra_float_digits").unwrap();
        let fix = "add `extra_float_digits` to the list `ignore_startup_parameters`";
        assert!(error.contains(fix), "{error}");
    }

    #[test]
    fn the_error_about_the_options_of_a_url_does_not_advise_to_ignore_them() {
        for message in [
            "unsupported startup parameter: options",
            "unsupported startup parameter in options: search_path",
        ] {
            let error = explanation(message).unwrap();

            assert!(error.contains("`search_path`"), "{error}");
            assert!(!error.contains("ignore_startup_parameters"), "{error}");
        }
    }
}
