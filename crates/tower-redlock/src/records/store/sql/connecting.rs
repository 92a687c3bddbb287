//! Installs the drivers of SQLx, and finds out why PostgreSQL refuses connections.
//!
//! A SQLx pool silently retries until its timeout if the server is at its connection limit, is
//! starting or stopping, or does not listen. So while a statement waits for the pool, the store
//! probes with a separate connection, and reports the error.

use std::convert::Infallible;
use std::io::ErrorKind;
use std::panic::catch_unwind;
use std::pin::pin;
use std::sync::Once;
use std::time::Duration;

use futures_util::future::{Either, select};
use parking_lot::Mutex;
use sqlx::{ConnectOptions, Connection};
use tokio::time::{Instant, sleep, timeout};

use crate::BoxError;
use crate::store_call::STORE_WAIT;

/// How long a statement waits for a connection of the pool before the store opens a probe
/// connection, to find out why the pool has none.
const DIAGNOSIS_DELAY: Duration = Duration::from_secs(1);

/// The minimum time between two probe connections of a store, and also the timeout of each probe
/// connection.
const INTERVAL: Duration = Duration::from_secs(2);

/// For how long the error of a probe connection is reported as the reason for slow reads.
const VALID_FOR: Duration = Duration::from_secs(10);

/// If a read has taken this long and a probe connection has found out why PostgreSQL refuses
/// connections, the read fails with that reason. This time is a little shorter than [`STORE_WAIT`],
/// the caller's own timeout, whose error would give no reason.
const READ_WAIT: Duration = STORE_WAIT.saturating_sub(Duration::from_millis(500));

/// Installs the default drivers of SQLx, unless the application has installed its own.
///
/// SQLx panics if other drivers are installed, and offers no way to check first, so the panic is
/// caught. The store has to install exactly the default list of drivers. If it installed another
/// list, a later call of `install_default_drivers` by the application would panic.
pub(super) fn install_drivers() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| _ = catch_unwind(sqlx::any::install_default_drivers));
}

/// Returns true if `error` says that SQLx has no driver for the URL. The message is compared,
/// because SQLx has no variant for this error.
pub(super) fn lacks_driver(error: &sqlx::Error) -> bool {
    let sqlx::Error::Configuration(cause) = error else { return false };
    cause.to_string().starts_with("no driver found")
}

/// If the error is about a missing driver, adds advice on how to enable the driver.
pub(super) fn explained(error: sqlx::Error) -> sqlx::Error {
    match &error {
        sqlx::Error::Configuration(cause) if lacks_driver(&error) => {
            let fix = format!(
                "{cause}: enable the feature `postgres` or `sqlite` of `tower-redlock`; if the \
                 application calls `sqlx::any::install_drivers`, add the driver there"
            );
            sqlx::Error::Configuration(fix.into())
        }
        _ => error,
    }
}

/// Finds out and caches why PostgreSQL refuses connections. The clones of a store share this value.
#[derive(Debug, Default)]
pub(super) struct ConnectionProbe {
    /// True for PostgreSQL. SQLite never refuses a connection, and so needs no probe connections.
    pub(super) is_postgres: bool,
    next_probe: Mutex<Option<Instant>>,
    last: Mutex<Option<(Instant, String)>>,
}

impl ConnectionProbe {
    pub(super) fn new(is_postgres: bool) -> Self {
        Self { is_postgres, ..Self::default() }
    }

    /// Awaits `connection`, a future that gets a connection from a pool. If that takes longer than
    /// [`DIAGNOSIS_DELAY`], opens probe connections with the pool's `options`, and logs why
    /// PostgreSQL refuses them.
    pub(super) async fn wait_for<T>(
        &self,
        options: &impl ConnectOptions<Connection: Sized>,
        connection: impl Future<Output = T>,
    ) -> T {
        if !self.is_postgres {
            return connection.await;
        }
        match select(pin!(connection), pin!(self.keep_probing(options))).await {
            Either::Left((connection, _)) => connection,
            Either::Right((never, _)) => match never {},
        }
    }

    /// Runs `read`. If it takes longer than [`READ_WAIT`] while PostgreSQL is known to refuse
    /// connections, fails with the reason for the refusals.
    pub(super) async fn read<T>(
        &self,
        read: impl Future<Output = Result<T, BoxError>>,
    ) -> Result<T, BoxError> {
        let mut read = pin!(read);
        if self.is_postgres {
            if let Ok(answer) = timeout(READ_WAIT, &mut read).await {
                return answer;
            }
            if let Some(reason) = self.reason() {
                return Err(reason.into());
            }
        }
        read.await
    }

    fn reason(&self) -> Option<String> {
        let last = self.last.lock();
        let (since, reason) = last.as_ref()?;
        (since.elapsed() < VALID_FOR).then(|| reason.clone())
    }

    async fn keep_probing(&self, options: &impl ConnectOptions<Connection: Sized>) -> Infallible {
        loop {
            sleep(DIAGNOSIS_DELAY).await;
            if self.is_probe_due() {
                // The future is boxed because it is large and seldom needed.
                let _late = timeout(INTERVAL, Box::pin(self.probe(options))).await;
            }
        }
    }

    fn is_probe_due(&self) -> bool {
        let now = Instant::now();
        let mut next = self.next_probe.lock();
        let is_due = next.is_none_or(|next| next <= now);
        if is_due {
            *next = Some(now + INTERVAL);
        }
        is_due
    }

    async fn probe(&self, options: &impl ConnectOptions<Connection: Sized>) {
        match options.connect().await {
            Ok(connection) => {
                self.remember(None);
                let _closed = connection.close().await;
            }
            Err(error) => self.remember(hidden_reason(&error)),
        }
    }

    fn remember(&self, reason: Option<String>) {
        if let Some(reason) = reason.as_deref()
            && self.reason().as_deref() != Some(reason)
        {
            tracing::warn!(reason, "the store waits for a connection to PostgreSQL");
        }
        *self.last.lock() = reason.map(|reason| (Instant::now(), reason));
    }
}

/// Explains a connection error that a SQLx pool hides by retrying. Returns `None` for other errors,
/// which the pool reports itself.
fn hidden_reason(error: &sqlx::Error) -> Option<String> {
    let explanation = match error {
        sqlx::Error::Io(error) if error.kind() == ErrorKind::ConnectionRefused => {
            "nothing listens at the address of the database: start PostgreSQL, or correct its \
             address"
        }
        sqlx::Error::Database(error) => match &*error.code()? {
            "53300" => {
                "PostgreSQL is at its connection limit: make the pools of its clients smaller, so \
                 that they fit into `max_connections` and the CONNECTION LIMIT of the role and \
                 the database"
            }
            "57P03" => "PostgreSQL is starting, recovering or stopping: wait until it has started",
            _ => return None,
        },
        _ => return None,
    };
    Some(format!("{explanation} ({error})"))
}
