//! URLs of databases.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;
use sqlx::any::AnyConnectOptions;

pub(super) fn is_postgres(url: &str) -> bool {
    url.starts_with("postgres")
}

/// Fails unless the scheme is that of PostgreSQL or SQLite. SQLx would report another scheme as a
/// missing driver, although no feature can add one that the store works with.
pub(super) fn check_scheme(url: &str) -> Result<(), sqlx::Error> {
    let (scheme, _) = url.trim_start().split_once(':').unwrap_or_default();
    if matches!(&*scheme.to_ascii_lowercase(), "postgres" | "postgresql" | "sqlite") {
        return Ok(());
    }
    // The error does not quote the scheme, which may be a part of the login in a mistyped URL.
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

/// Adds `mode=rwc` to a SQLite URL without a mode, because SQLite opens only existing files by
/// default.
pub(super) fn created_if_missing(url: &str) -> Cow<'_, str> {
    match url.split_once('?') {
        None => format!("{url}?mode=rwc").into(),
        Some((_, parameters)) if parameters.split('&').any(|it| it.starts_with("mode=")) => {
            url.into()
        }
        Some(_) => format!("{url}&mode=rwc").into(),
    }
}

/// Replaces a connection error that may quote the password of a mistyped URL.
///
/// When PostgreSQL or SQLx refuses a user, a database or a parameter, the error quotes that value.
/// A typo can make the password a part of such a value. In `postgres:/app:secret@host/shop`,
/// everything after the first slash is the name of the database. If the URL does not look mistyped,
/// the error stays unchanged, because applications match on their codes.
pub(super) fn without_password(
    error: sqlx::Error,
    text: &str,
    options: &AnyConnectOptions,
) -> sqlx::Error {
    let url = &options.database_url;
    // A user or database name that contains a delimiter of URLs suggests a mistyped URL. An `@` in
    // a user name is not suspicious, because names such as `app@server` are in use.
    let is_odd_user = |name: &str| name.contains([':', ';', '=', ' ']);
    let is_odd_database = |name: &str| name.contains([':', ';', '=', '@']);
    // In `app@secret@host`, an `@` was typed instead of the `:`, so the password has become a part
    // of the user name. The parser encodes that `@` as `%40`. Only the original text shows whether
    // the URL had a stray `@`, or an intended `%40`.
    let has_at_for_colon =
        url.password().is_none() && url.username().contains("%40") && text.matches('@').count() > 1;
    let has_odd_name = has_at_for_colon
        || is_odd_user(&percent_decode_str(url.username()).decode_utf8_lossy())
        || is_odd_database(&percent_decode_str(url.path()).decode_utf8_lossy());
    let has_odd_parameter = url.query_pairs().any(|(name, value)| match &*name {
        "user" => is_odd_user(&value),
        "dbname" => is_odd_database(&value),
        _ => value.to_ascii_lowercase().contains("password="),
    });
    let cause = match &error {
        sqlx::Error::Database(refusal) if has_odd_name || has_odd_parameter => {
            match refusal.code().as_deref().unwrap_or_default() {
                "28000" | "28P01" => {
                    "the server has refused the user, the password or this client's address".into()
                }
                "3D000" => "the database does not exist".into(),
                code => format!("the server has refused the connection with the code {code}"),
            }
        }
        sqlx::Error::Configuration(_) if has_odd_parameter => "the URL is invalid".into(),
        _ => return error,
    };
    let fix = format!(
        "{cause} (the details are hidden, because the URL looks mistyped and they may quote its \
         password): write the URL as postgres://USER:PASSWORD@HOST:PORT/DATABASE?NAME=VALUE"
    );
    sqlx::Error::Configuration(fix.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sqlite_file_is_created_unless_the_url_has_a_mode() {
        for (url, expected) in [
            ("sqlite://records.db", "sqlite://records.db?mode=rwc"),
            ("sqlite:records.db?cache=private", "sqlite:records.db?cache=private&mode=rwc"),
            ("sqlite:///records.db?mode=rw", "sqlite:///records.db?mode=rw"),
            (
                "sqlite:///records.db?cache=private&mode=ro",
                "sqlite:///records.db?cache=private&mode=ro",
            ),
        ] {
            assert_eq!(created_if_missing(url), expected);
            assert!(!is_sqlite_in_memory(url), "{url}");
        }
        for url in ["sqlite::memory:", "sqlite://:memory:", "sqlite://?cache=private&mode=memory"] {
            assert!(is_sqlite_in_memory(url), "{url}");
        }
        assert!(!is_sqlite_in_memory("postgres://user@host/database"));
    }
}
