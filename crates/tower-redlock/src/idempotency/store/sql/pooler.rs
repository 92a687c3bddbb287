//! Finds out whether a pooler between the store and PostgreSQL loses prepared statements.
//!
//! A pooler such as PgBouncer with `pool_mode = transaction` may assign a different PostgreSQL
//! process to a client's connection after each transaction. Before PgBouncer 1.21, that process
//! does not know the statements that the connection has prepared. It may even have prepared another
//! statement under the same name, and run that other statement.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::try_join;
use parking_lot::Mutex;
use sqlx::{ConnectOptions, Connection, Database};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::statement::{Preparation, RunStatement, Statement};

/// The statement that tests whether prepared statements survive. Its parameter list is unusual on
/// purpose: if a pooler runs another prepared statement in its place, the parameters don't fit, so
/// the other statement fails instead of running.
const PROBE: &str = "SELECT $1, $2, $3, $4, $5, $6, $7";

/// How often the probe is repeated, because a pooler may pick the same PostgreSQL backend twice by
/// chance.
const PROBES: u32 = 3;

/// The time limit for each step of the probe. The probe uses two connections, so it would hang
/// behind a pooler with only one backend.
const DEADLINE: Duration = Duration::from_secs(2);

/// If a step notices its deadline later than this, its task was not running.
const MAX_TIMER_DELAY: Duration = Duration::from_millis(500);

/// The time for all steps of the probe: one to connect, four in each repetition, and one to spare.
/// A probe that takes longer is on a runtime that runs no tasks, as between two calls of `block_on`.
const STALL_TIMEOUT: Duration = DEADLINE.saturating_mul(2 + 4 * PROBES);

/// For how long after the start of the probe statements wait for it. That is enough for a nearby
/// database. The probe takes about 30 round trips, so with a distant database a statement is faster
/// if it runs in a transaction instead of waiting.
const HEAD_START: Duration = Duration::from_millis(250);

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
}

#[derive(Debug)]
struct Probe {
    began: Instant,
    /// This channel closes when the task ends, or is dropped with its runtime.
    running: watch::Receiver<()>,
    _task: JoinSet<()>,
}

/// Why a step of the probe has missed its deadline.
enum Missed {
    /// The database has not answered, or a pooler has no free backend. The probe ends, and the store
    /// notices a pooler only when a statement fails.
    ByDatabase,
    /// The process was frozen, or its runtime ran no tasks. That says nothing about the database, so
    /// the next statement begins the probe again.
    BySuspension,
}

impl Pooler {
    pub(super) fn is_probed(&self) -> bool {
        self.findings.is_probed.load(Ordering::Acquire)
    }

    pub(super) fn loses_statements(&self) -> bool {
        self.findings.loses_statements.load(Ordering::Relaxed)
    }

    /// Returns whether a connection may keep its prepared statements. It may not before the probe
    /// has ended, because a pooler could run another statement in the place of a kept one.
    pub(super) fn keeps_statements(&self) -> bool {
        self.is_probed() && !self.loses_statements()
    }

    pub(super) fn note_lost_statement(&self) {
        self.findings.note_lost_statement();
    }

    /// Begins the probe unless it is running or has ended, and gives it its [`HEAD_START`]. Call
    /// this only after the pool has connected, because a probe that can't connect is not repeated.
    pub(super) async fn probe<DB>(&self, options: &Arc<Options<DB>>)
    where
        DB: Database<Connection: RunStatement>,
    {
        if !self.is_probed() {
            self.begin_probe::<DB>(options);
            self.wait_for_probe(HEAD_START).await;
        }
    }

    /// Waits until the task of the probe has ended or has stalled.
    pub(super) async fn end_of_probe(&self) {
        self.wait_for_probe(STALL_TIMEOUT).await;
    }

    fn begin_probe<DB>(&self, options: &Arc<Options<DB>>)
    where
        DB: Database<Connection: RunStatement>,
    {
        let mut probe = self.probe.lock();
        // The order of the checks matters, because the task sets `is_probed` before it ends.
        if probe.as_ref().is_some_and(Probe::is_running) || self.is_probed() {
            return;
        }
        let options = Arc::clone(options);
        let findings = Arc::clone(&self.findings);
        let (until_end, running) = watch::channel(());
        let find_out = async move {
            match loses_statements::<DB>(&options).await {
                Ok(true) => findings.note_lost_statement(),
                Ok(false) | Err(Missed::ByDatabase) => {}
                Err(Missed::BySuspension) => return,
            }
            findings.is_probed.store(true, Ordering::Release);
            drop(until_end);
        };
        let mut task = JoinSet::new();
        task.spawn(find_out);
        *probe = Some(Probe { began: Instant::now(), running, _task: task });
    }

    /// Waits for the end of the probe's task, but only until the probe has this age.
    async fn wait_for_probe(&self, age: Duration) {
        let probe = self.probe.lock().as_ref().map(|probe| (probe.began, probe.running.clone()));
        let Some((began, mut running)) = probe else { return };
        let _ended_or_not = timeout_at(began + age, running.changed()).await;
    }
}

impl Findings {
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
        let has_task = self.running.has_changed().is_ok();
        has_task && self.began.elapsed() < STALL_TIMEOUT
    }
}

/// Returns whether a pooler loses prepared statements. The answer is `false` if the probe can't
/// connect.
async fn loses_statements<DB>(options: &Options<DB>) -> Result<bool, Missed>
where
    DB: Database<Connection: RunStatement>,
{
    // With a distant database, one login after the other would miss the deadline.
    let connect = try_join(options.connect(), options.connect());
    let Ok((mut one, mut other)) = in_time(connect).await? else { return Ok(false) };
    let probe = (0..5).fold(Statement::write(PROBE), |probe, _| probe.bytes("redlock"));
    let probe = probe.text(String::new()).number(0);
    for _ in 0..PROBES {
        if let Err(error) = in_time(one.run(&probe, Preparation::Kept)).await? {
            return Ok(error.as_database_error().is_some());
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
            return Ok(error.as_database_error().is_some());
        }
        if in_time(transaction.rollback()).await?.is_err() {
            return Ok(false);
        }
    }
    Ok(false)
}

/// Runs one step of the probe within its [`DEADLINE`].
async fn in_time<T>(step: impl Future<Output = T>) -> Result<T, Missed> {
    let deadline = Instant::now() + DEADLINE;
    match timeout_at(deadline, step).await {
        Ok(result) => Ok(result),
        Err(_) if deadline.elapsed() > MAX_TIMER_DELAY => Err(Missed::BySuspension),
        Err(_) => Err(Missed::ByDatabase),
    }
}

/// If PgBouncer refuses a startup parameter that SQLx always sends, extends the error message with
/// the PgBouncer setting that allows this parameter.
pub(super) fn explained(error: sqlx::Error) -> sqlx::Error {
    let text = error.to_string();
    match text.split_once("unsupported startup parameter: ") {
        Some((_, parameter)) => {
            let fix =
                format!("{text}: set `ignore_startup_parameters = {parameter}` in pgbouncer.ini");
            sqlx::Error::Configuration(fix.into())
        }
        None => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_about_a_startup_parameter_names_the_setting_of_the_pooler() {
        let text = "unsupported startup parameter: extra_float_digits";
        let error = explained(sqlx::Error::Protocol(text.into())).to_string();
        let fix = "`ignore_startup_parameters = extra_float_digits` in pgbouncer.ini";
        assert!(error.contains(fix), "{error}");
    }
}
