//! Finds out whether a pooler between the store and PostgreSQL loses prepared statements.
//!
//! A pooler such as PgBouncer with `pool_mode = transaction` may assign a different PostgreSQL
//! process to a client's connection after each transaction. Before PgBouncer 1.21, that process
//! does not know the statements that the connection has prepared. It may even have prepared another
//! statement under the same name, and run that other statement.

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

/// How often the probe is repeated, because a pooler may pick the same PostgreSQL backend twice by
/// chance.
const PROBES: u32 = 3;

/// How often the probe begins again after it has lost a connection.
const MAX_RESTARTS: u32 = 2;

/// The time limit for each step of the probe. The probe uses two connections, so it would hang
/// behind a pooler with only one backend.
const DEADLINE: Duration = Duration::from_secs(2);

/// If a step notices its deadline later than this, its task was not running.
const MAX_TIMER_DELAY: Duration = Duration::from_millis(500);

/// The time for all steps of the probe: one to connect, one for the cache, four in each repetition,
/// and one to spare. A probe that takes longer is on a runtime that runs no tasks, as between two
/// calls of `block_on`.
const STALL_TIMEOUT: Duration = DEADLINE.saturating_mul(3 + 4 * PROBES);

/// Statements wait for the probe until they or the probe have this age. The probe should end before
/// the first response, because a process that is frozen after its response would leave the probe's
/// transactions open. The time is enough for the probe's 30 round trips at about 85 ms, and leaves
/// a more distant database two seconds of the layer's limit for the statement itself.
///
/// The age of a probe that begins again counts anew, because that often happens after a freeze.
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
    /// When the probe began, or last began again. This channel closes when the task ends, or is
    /// dropped with its runtime.
    began: watch::Receiver<Instant>,
    _task: JoinSet<()>,
}

/// Why the probe has no result.
enum Interruption {
    /// The database has not answered, or a pooler has no free backend. The probe ends, and the store
    /// notices a pooler only when a statement fails.
    Timeout,
    /// The process was frozen, or its runtime ran no tasks. That says nothing about the database, so
    /// the next statement begins the probe again.
    Suspension,
    /// A connection has ended, as after `idle_in_transaction_session_timeout`. That says nothing
    /// about a pooler, so the probe begins again on new connections.
    Disconnect,
}

impl Pooler {
    pub(super) fn is_probed(&self) -> bool {
        self.findings.is_probed.load(Ordering::Acquire)
    }

    pub(super) fn loses_statements(&self) -> bool {
        self.findings.loses_statements.load(Ordering::Relaxed)
    }

    /// Returns whether a statement may run outside of a transaction, as a kept statement. It may
    /// not before the probe has ended or while SQLx's cache is off, because a pooler could then run
    /// another statement in its place.
    pub(super) async fn keeps_statements<C: StatementCache>(
        &self,
        connection: &mut C,
        options: &C::Options,
    ) -> Result<bool, sqlx::Error> {
        if !self.is_probed() || self.loses_statements() {
            return Ok(false);
        }
        // This needs a round trip only if the probe has ended before it could ask.
        Ok(!self.findings.ask_about_cache(connection, options).await?)
    }

    pub(super) fn note_lost_statement(&self) {
        self.findings.note_lost_statement();
    }

    /// Begins the probe unless it is running or has ended, and gives it the [`MAX_WAIT`] of a
    /// statement that began at this time. Call this only after the pool has connected, because a
    /// probe that can't connect is not repeated.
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

    /// If a pooler has closed the connection although SQLx's cache is off, adds advice to the
    /// error. The advice has a condition, because PgBouncer gives all its errors the code 08P01.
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
        // The order of the checks matters, because the task sets `is_probed` before it ends.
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

    /// Waits for the end of the probe's task, but only until the deadline that follows from the
    /// probe's latest beginning.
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

/// Returns whether a pooler loses prepared statements. The answer is `false` if the probe can't
/// connect, or if SQLx keeps no statements that could be lost.
async fn loses_statements<DB>(
    options: &Options<DB>,
    findings: &Findings,
) -> Result<bool, Interruption>
where
    DB: Database<Connection: RunStatement + StatementCache>,
{
    // With a distant database, one login after the other would miss the deadline.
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
            // The transaction may have ended early, and then has occupied no backend.
            return Err(Interruption::Disconnect);
        }
    }
    Ok(false)
}

/// Returns whether an error of the probing statement comes from a pooler that has lost it.
///
/// A server also sends an error when it ends a connection. The codes of both kinds overlap, so only
/// the connection can tell them apart.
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

/// Returns the cause and the next step if PgBouncer has refused a startup parameter with this
/// message. Its code is that of all its errors.
///
/// PgBouncer drops each parameter that it is told to ignore. That is harmless only for
/// `extra_float_digits`, which SQLx sends by itself.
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
