//! Checks database URLs, and keeps their passwords out of error messages.

use super::{connecting, pooler};

pub(super) fn is_postgres(url: &str) -> bool {
    url.starts_with("postgres")
}

/// Fails unless the URL has a PostgreSQL or SQLite scheme. SQLx would report any other scheme as a
/// missing driver. That would be misleading, because the store supports no other database,
/// whichever drivers are enabled.
pub(super) fn check_scheme(url: &str) -> Result<(), sqlx::Error> {
    let (scheme, _) = url.trim_start().split_once(':').unwrap_or_default();
    if matches!(&*scheme.to_ascii_lowercase(), "postgres" | "postgresql" | "sqlite") {
        return Ok(());
    }
    // The error does not quote the scheme, which may be a part of the credentials in a mistyped
    // URL.
    let fix = "the URL of `SqlRecords` has to begin with postgres://, postgresql:// or sqlite://";
    Err(sqlx::Error::Configuration(fix.into()))
}

pub(super) fn is_sqlite_in_memory(url: &str) -> bool {
    url.strip_prefix("sqlite:").is_some_and(|database| {
        let (path, parameters) = database.split_once('?').unwrap_or((database, ""));
        path.trim_start_matches('/') == ":memory:"
            || parameters.split('&').any(|parameter| parameter == "mode=memory")
    })
}

/// If an error from connecting to PostgreSQL may quote a part of the URL, replaces it with an error
/// that does not.
///
/// When PostgreSQL or SQLx rejects a user, a database or a parameter, the error quotes that value.
/// A typo can make the password a part of such a value. For example, in
/// `postgres:/app:secret@host/shop`, everything after the first slash is the name of the database.
pub(super) fn without_password(error: sqlx::Error) -> sqlx::Error {
    let cause = match &error {
        sqlx::Error::Database(refusal) => match pooler::explanation(refusal.message()) {
            Some(explanation) => explanation.into(),
            None => reason_of(&refusal.code().unwrap_or_default()),
        },
        sqlx::Error::Configuration(_) if !connecting::lacks_driver(&error) => {
            "the URL is invalid: write it as postgres://USER:PASSWORD@HOST:PORT/DATABASE?NAME=VALUE, \
             and check the values of its parameters"
                .into()
        }
        _ => return error,
    };
    sqlx::Error::Configuration(cause.into())
}

fn reason_of(code: &str) -> String {
    let reason = match code {
        "28000" | "28P01" => {
            "the server has refused the user, the password or this client's address".into()
        }
        "3D000" => "the database does not exist".into(),
        code => format!("the server has refused the connection with the code {code}"),
    };
    format!("{reason}: compare the URL with the details in the server's log")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_sqlite_url_without_a_file_is_in_memory() {
        for url in ["sqlite::memory:", "sqlite://:memory:", "sqlite://?cache=private&mode=memory"] {
            assert!(is_sqlite_in_memory(url), "{url}");
        }
        for url in ["sqlite://records.db", "sqlite:///a.db?mode=rw", "postgres://user@host/shop"] {
            assert!(!is_sqlite_in_memory(url), "{url}");
        }
    }
}
