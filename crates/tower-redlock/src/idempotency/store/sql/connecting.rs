//! The drivers for new connections, and the reason why PostgreSQL accepts none.
//!
//! A pool of SQLx hides three reasons: the connection limit, a server that starts or stops, and a closed port. The pool
//! tries again until its timeout. So while a statement waits for a connection, the store tries to connect itself, and
//! learns the reason.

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

/// The time for which a statement waits for a connection before the store asks for the reason.
const DIAGNOSIS_DELAY: Duration = Duration::from_secs(1);

/// The shortest time between two extra connections of a store, and the time limit for each.
const INTERVAL: Duration = Duration::from_secs(2);

/// How long a reason is reported after it was learned.
const VALID_FOR: Duration = Duration::from_secs(10);

/// The time after which a read fails with the reason. The layer would soon give up, without a reason.
const READ_WAIT: Duration = STORE_WAIT.saturating_sub(Duration::from_millis(500));

/// Installs the default drivers of SQLx, unless the application has installed its own.
///
/// SQLx panics in that case, and has no function that tells whether there are drivers. Installing a list of this crate instead
/// would make a later `install_default_drivers` of the application panic.
pub(super) fn install_drivers() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| _ = catch_unwind(sqlx::any::install_default_drivers));
}

/// Adds the fix to the error about a missing driver.
pub(super) fn explained(error: sqlx::Error) -> sqlx::Error {
    match error {
        sqlx::Error::Configuration(cause) if cause.to_string().starts_with("no driver found") => {
            let fix = format!(
                "{cause}: enable the feature `postgres` or `sqlite` of `tower-redlock`; if the application calls \
                 `sqlx::any::install_drivers`, add the driver there"
            );
            sqlx::Error::Configuration(fix.into())
        }
        other => other,
    }
}

/// The reason why PostgreSQL accepts no connection, which the clones of a store share.
#[derive(Debug, Default)]
pub(super) struct Refusals {
    /// SQLite refuses no connections.
    pub(super) is_postgres: bool,
    next_probe: Mutex<Option<Instant>>,
    last: Mutex<Option<(Instant, String)>>,
}

impl Refusals {
    pub(super) fn new(is_postgres: bool) -> Self {
        Self { is_postgres, ..Self::default() }
    }

    /// Waits for a connection of a pool with these options, and logs the reason if PostgreSQL refuses it meanwhile.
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

    /// Runs a read of a request. It fails with the reason if it is late and PostgreSQL refuses connections.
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
                // Boxed, because the future is large and seldom needed.
                let _late = timeout(INTERVAL, Box::pin(self.probe(options))).await;
            }
        }
    }

    fn is_probe_due(&self) -> bool {
        let (now, mut next) = (Instant::now(), self.next_probe.lock());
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

/// Explains an error after which a pool tries again. `None` for the others, which the pool returns.
fn hidden_reason(error: &sqlx::Error) -> Option<String> {
    let explanation = match error {
        sqlx::Error::Io(error) if error.kind() == ErrorKind::ConnectionRefused => {
            "nothing listens at the address of the database: start PostgreSQL, or correct its address"
        }
        sqlx::Error::Database(error) => match &*error.code()? {
            "53300" => {
                "PostgreSQL is at its connection limit: make the pools of its clients smaller, so that they \
                 fit into `max_connections` and the CONNECTION LIMIT of the role and the database"
            }
            "57P03" => "PostgreSQL is starting, recovering or stopping: wait until it has started",
            _ => return None,
        },
        _ => return None,
    };
    Some(format!("{explanation} ({error})"))
}
