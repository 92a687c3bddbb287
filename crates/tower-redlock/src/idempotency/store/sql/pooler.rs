//! Finds out whether a pooler between the store and PostgreSQL loses prepared statements.
//!
//! A pooler such as PgBouncer with `pool_mode = transaction` may assign a different PostgreSQL
//! process to a client's connection after each transaction. Before PgBouncer 1.21, that process
//! does not know the statements that the connection has prepared. It may even have prepared another
//! statement under the same name, and run that other statement.

use std::time::Duration;

use sqlx::{ConnectOptions, Connection, Database};
use tokio::time::timeout;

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

type Options<DB> = <<DB as Database>::Connection as Connection>::Options;

/// Returns whether a pooler loses prepared statements. Returns `false` if the probe can't connect
/// or times out. The store then notices such a pooler later, when a statement fails.
pub(super) async fn loses_statements<DB>(options: &Options<DB>) -> bool
where
    DB: Database<Connection: RunStatement>,
{
    let connect =
        async { Ok::<_, sqlx::Error>((options.connect().await?, options.connect().await?)) };
    let Ok(Ok((mut one, mut other))) = timeout(DEADLINE, connect).await else { return false };
    let probe = (0..5).fold(Statement::write(PROBE), |probe, _| probe.bytes("redlock"));
    let probe = probe.text(String::new()).number(0);
    for _ in 0..PROBES {
        match timeout(DEADLINE, one.run(&probe, Preparation::Kept)).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => return error.as_database_error().is_some(),
            Err(_) => return false,
        }
        // Occupy the backend that has prepared the statement, so that a pooler has to give `one`
        // another backend.
        let Ok(Ok(transaction)) = timeout(DEADLINE, other.begin()).await else { return false };
        // Run the probe in a transaction. Outside of a transaction, SQLx would silently prepare a
        // lost statement again.
        let again = async {
            let mut inside = one.begin().await?;
            inside.run(&probe, Preparation::Kept).await?;
            inside.rollback().await
        };
        match timeout(DEADLINE, again).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return error.as_database_error().is_some(),
            // The pooler has no free backend, so the probe can't tell.
            Err(_) => return false,
        }
        if !matches!(timeout(DEADLINE, transaction.rollback()).await, Ok(Ok(()))) {
            return false;
        }
    }
    false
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

pub(super) fn log_found() {
    tracing::warn!(
        "a pooler between this service and PostgreSQL loses prepared statements, so the store is \
         slower, and statements of the application may fail: use PgBouncer 1.21 or later with \
         `max_prepared_statements`"
    );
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
