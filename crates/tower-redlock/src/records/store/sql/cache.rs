//! Finds out whether the application has turned off SQLx's cache of prepared statements.
//!
//! Without the cache, SQLx prepares an unnamed statement in one round trip, and sends its arguments
//! in a second one. Between the two, a pooler may move the connection to another PostgreSQL
//! backend. The arguments are then bound to the unnamed statement of another client, and if their
//! types fit, that statement runs without any error.

use sqlx::Connection;

/// A connection that can tell whether its statement cache is off.
pub(super) trait StatementCache: Connection {
    /// Returns true if the statement cache is off. To find out, an implementation may prepare
    /// `sql`, which then stays in the cache. `options` must be the options of this connection.
    fn is_cache_off(
        &mut self,
        options: &Self::Options,
        sql: &'static str,
    ) -> impl Future<Output = Result<bool, sqlx::Error>> + Send;
}

impl StatementCache for sqlx::AnyConnection {
    /// Reads `statement-cache-capacity` from the URL, because an `AnyConnection` always reports an
    /// empty cache. If the parameter appears several times, the last value counts, as in SQLx.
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
    /// Prepares `sql`, and checks whether the cache is still empty. The options reveal the capacity
    /// of the cache only through `to_url_lossy`, which can panic.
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
