//! Finds out whether the application has turned off SQLx's cache of prepared statements.
//!
//! Without the cache, SQLx prepares a statement that has no name, and sends its arguments in a
//! second exchange. Between the two, a pooler may move the connection to another PostgreSQL
//! process. The arguments then reach the statement of another client, and no error is raised if
//! they fit.

use sqlx::Connection;

/// A connection that can tell whether its cache is off.
pub(super) trait StatementCache: Connection {
    /// May prepare `sql`, which then stays in the cache. `options` are those of this connection.
    fn is_cache_off(
        &mut self,
        options: &Self::Options,
        sql: &'static str,
    ) -> impl Future<Output = Result<bool, sqlx::Error>> + Send;
}

impl StatementCache for sqlx::AnyConnection {
    /// Reads the URL, because an `AnyConnection` always reports an empty cache. Like SQLx, it uses
    /// the last value of the parameter.
    async fn is_cache_off(
        &mut self,
        options: &Self::Options,
        _: &'static str,
    ) -> Result<bool, sqlx::Error> {
        let parameters = options.database_url.query_pairs();
        let capacity = parameters.filter(|(name, _)| name == "statement-cache-capacity").last();
        Ok(capacity.is_some_and(|(_, capacity)| capacity.parse() == Ok(0_usize)))
    }
}

#[cfg(feature = "postgres")]
impl StatementCache for sqlx::PgConnection {
    /// Asks the connection, because the options show the capacity only through `to_url_lossy`,
    /// which can panic.
    async fn is_cache_off(
        &mut self,
        _: &Self::Options,
        sql: &'static str,
    ) -> Result<bool, sqlx::Error> {
        use sqlx::{Executor, SqlSafeStr};

        self.prepare(sql.into_sql_str()).await?;
        Ok(self.cached_statements_size() == 0)
    }
}

#[cfg(feature = "sqlite")]
impl StatementCache for sqlx::SqliteConnection {
    /// SQLite has no pooler, so its cache does not matter.
    async fn is_cache_off(
        &mut self,
        _: &Self::Options,
        _: &'static str,
    ) -> Result<bool, sqlx::Error> {
        Ok(false)
    }
}
