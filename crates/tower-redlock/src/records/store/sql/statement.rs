//! The statements of the store, and the connections that run them.

use std::fmt;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use sqlx::database::HasStatementCache;
use sqlx::query::Query;
use sqlx::{AssertSqlSafe, Database, Encode, Executor, Row, SqlSafeStr, SqlStr, Transaction, Type};

use super::permission;
use super::row::{Stored, stored};

pub(super) type SqlFuture<'a, T> = BoxFuture<'a, Result<T, sqlx::Error>>;

/// A SQL statement with its arguments. It owns the arguments, so that it can be retried.
#[derive(Clone)]
#[expect(unnameable_types, reason = "a sealed trait has a method with this type")]
pub struct Statement {
    kind: Kind,
    postgres: &'static str,
    sqlite: &'static str,
    arguments: Vec<Argument>,
}

#[derive(Clone, Copy)]
enum Kind {
    Read,
    Write,
    Texts,
    /// Several statements without arguments, such as those that create the table.
    Script,
}

#[derive(Clone)]
enum Argument {
    Text(String),
    Number(Option<i64>),
    Bytes(Bytes),
    IsRepeated(bool),
}

impl Statement {
    /// A statement that returns rows of the table.
    pub(super) fn read(sql: &'static str) -> Self {
        Self::new(Kind::Read, sql)
    }

    /// A statement that returns the number of rows that it has changed.
    pub(super) fn write(sql: &'static str) -> Self {
        Self::new(Kind::Write, sql)
    }

    /// A statement that returns at most one row, whose columns are all text.
    pub(super) fn texts(sql: &'static str) -> Self {
        Self::new(Kind::Texts, sql)
    }

    /// Statements without arguments, which are separated by semicolons.
    pub(super) fn script(sql: &'static str) -> Self {
        Self::new(Kind::Script, sql)
    }

    fn new(kind: Kind, sql: &'static str) -> Self {
        Self { kind, postgres: sql, sqlite: sql, arguments: Vec::new() }
    }

    /// Sets different SQL for SQLite.
    pub(super) fn on_sqlite(self, sqlite: &'static str) -> Self {
        Self { sqlite, ..self }
    }

    pub(super) fn text(self, text: String) -> Self {
        self.with(Argument::Text(text))
    }

    pub(super) fn number(self, number: impl Into<Option<i64>>) -> Self {
        self.with(Argument::Number(number.into()))
    }

    pub(super) fn bytes(self, bytes: impl Into<Bytes>) -> Self {
        self.with(Argument::Bytes(bytes.into()))
    }

    /// Allows this write to be retried after a lost connection. It binds one more parameter, which
    /// is 0 in the first try. `mark_repeated` sets it to 1 if an earlier try may have been applied.
    pub(super) fn repeatable(self) -> Self {
        self.with(Argument::IsRepeated(false))
    }

    pub(super) fn is_write(&self) -> bool {
        matches!(self.kind, Kind::Write)
    }

    /// Returns whether the statement may be run again after a run whose outcome is unknown.
    pub(super) fn is_repeatable(&self) -> bool {
        !self.is_write() || self.arguments.iter().any(|it| matches!(it, Argument::IsRepeated(_)))
    }

    pub(super) fn mark_repeated(&mut self) {
        for argument in &mut self.arguments {
            if let Argument::IsRepeated(is_repeated) = argument {
                *is_repeated = true;
            }
        }
    }

    fn with(mut self, argument: Argument) -> Self {
        self.arguments.push(argument);
        self
    }

    fn sql(&self, is_postgres: bool, preparation: Preparation) -> SqlStr {
        let sql = if is_postgres { self.postgres } else { self.sqlite };
        match preparation {
            Preparation::Kept => sql.into_sql_str(),
            // SQLx caches prepared statements by their SQL. The added space changes the SQL, so
            // that SQLx does not reuse a cached statement, which a pooler may have lost.
            Preparation::Once => AssertSqlSafe(format!("{sql} ")).into_sql_str(),
        }
    }

    fn query<DB>(
        &self,
        is_postgres: bool,
        preparation: Preparation,
    ) -> Query<'static, DB, DB::Arguments>
    where
        DB: Database + HasStatementCache,
        String: for<'v> Encode<'v, DB> + Type<DB>,
        Vec<u8>: for<'v> Encode<'v, DB> + Type<DB>,
        Option<i64>: for<'v> Encode<'v, DB> + Type<DB>,
    {
        let query = sqlx::query(self.sql(is_postgres, preparation));
        let query = query.persistent(matches!(preparation, Preparation::Kept));
        self.arguments.iter().fold(query, |query, argument| match argument {
            Argument::Text(text) => query.bind(text.clone()),
            Argument::Number(number) => query.bind(*number),
            Argument::Bytes(bytes) => query.bind(bytes.to_vec()),
            Argument::IsRepeated(is_repeated) => query.bind(Some(i64::from(*is_repeated))),
        })
    }
}

/// Leaves out the arguments, because they may be confidential.
impl fmt::Debug for Statement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Statement").field(&self.postgres).finish()
    }
}

/// How PostgreSQL prepares a statement.
#[derive(Clone, Copy, Debug)]
#[expect(unnameable_types, reason = "a sealed trait has a method with this type")]
pub enum Preparation {
    /// The connection caches the prepared statement, so that later runs need a single round trip.
    Kept,
    /// The statement is unnamed, and is prepared again for each run. Behind a pooler it needs a
    /// transaction, so that it is prepared and executed on the same PostgreSQL backend.
    Once,
}

/// The answer to a statement.
#[derive(Debug, Default)]
#[expect(unnameable_types, reason = "a sealed trait has a method with this type")]
pub struct StatementResult {
    pub(crate) changed: u64,
    pub(super) rows: Vec<Stored>,
    pub(super) texts: Vec<String>,
}

impl StatementResult {
    /// Returns whether a row comes from a read-only server, and may be stale.
    pub(super) fn may_be_outdated(&self) -> bool {
        self.rows.iter().any(Stored::may_be_outdated)
    }
}

/// A connection that runs the statements of the store.
#[expect(
    unnameable_types,
    reason = "a trait without a public path can't be implemented by other crates"
)]
pub trait RunStatement: Send {
    fn is_postgres(&self) -> bool;

    /// Returns how to prepare a statement that runs in the application's own transaction.
    ///
    /// If the connection has no cached statements, the application may have turned the cache off
    /// because a pooler loses prepared statements. In that case the result is
    /// [`Preparation::Once`], so that the store does not rely on a cached statement either.
    fn preparation(&self) -> Preparation;

    fn run(
        &mut self,
        statement: &Statement,
        preparation: Preparation,
    ) -> impl Future<Output = Result<StatementResult, sqlx::Error>> + Send;
}

/// Implements `RunStatement::run` for one database. It is a macro because queries and rows have
/// different types in each database.
macro_rules! run {
    ($database:ty) => {
        async fn run(
            &mut self,
            statement: &Statement,
            preparation: Preparation,
        ) -> Result<StatementResult, sqlx::Error> {
            type Connection = <$database as Database>::Connection;
            type Bound = Query<'static, $database, <$database as Database>::Arguments>;
            type Done = <$database as Database>::QueryResult;
            type Rows = Vec<<$database as Database>::Row>;

            // `save_in` polls `run` in the application's crate. These three functions are build
            // boundaries, so they must not become `async fn`s: see ARCHITECTURE.md.
            fn fetch_all(connection: &mut Connection, query: Bound) -> SqlFuture<'_, Rows> {
                connection.fetch_all(query)
            }
            fn execute(connection: &mut Connection, query: Bound) -> SqlFuture<'_, Done> {
                connection.execute(query)
            }
            fn execute_script(connection: &mut Connection, script: SqlStr) -> SqlFuture<'_, Done> {
                connection.execute(sqlx::raw_sql(script))
            }

            let is_postgres = self.is_postgres();
            let query = || statement.query::<$database>(is_postgres, preparation);
            let mut changed = 0;
            let mut rows = Vec::new();
            let mut texts = Vec::new();
            match statement.kind {
                Kind::Read => {
                    for row in fetch_all(self, query()).await? {
                        rows.push(stored(&row).map_err(sqlx::Error::Decode)?);
                    }
                }
                Kind::Write => {
                    let done = execute(self, query()).await.map_err(permission::explained)?;
                    changed = done.rows_affected();
                }
                Kind::Texts => {
                    for row in fetch_all(self, query()).await? {
                        for column in 0..row.len() {
                            texts.push(row.try_get(column)?);
                        }
                    }
                }
                Kind::Script => {
                    let script = statement.sql(is_postgres, Preparation::Kept);
                    execute_script(self, script).await?;
                }
            }
            Ok(StatementResult { changed, rows, texts })
        }
    };
}

impl RunStatement for sqlx::AnyConnection {
    fn is_postgres(&self) -> bool {
        self.backend_name() == "PostgreSQL"
    }

    /// `AnyConnection` does not report its cached statements, so assume that PostgreSQL is behind a
    /// pooler that loses them.
    fn preparation(&self) -> Preparation {
        if self.is_postgres() { Preparation::Once } else { Preparation::Kept }
    }

    run!(sqlx::Any);
}

#[cfg(feature = "postgres")]
impl RunStatement for sqlx::PgConnection {
    fn is_postgres(&self) -> bool {
        true
    }

    fn preparation(&self) -> Preparation {
        match sqlx::Connection::cached_statements_size(self) {
            0 => Preparation::Once,
            _ => Preparation::Kept,
        }
    }

    run!(sqlx::Postgres);
}

#[cfg(feature = "sqlite")]
impl RunStatement for sqlx::SqliteConnection {
    fn is_postgres(&self) -> bool {
        false
    }

    fn preparation(&self) -> Preparation {
        Preparation::Kept
    }

    run!(sqlx::Sqlite);
}

impl<DB: Database<Connection: RunStatement>> RunStatement for Transaction<'_, DB> {
    fn is_postgres(&self) -> bool {
        (**self).is_postgres()
    }

    fn preparation(&self) -> Preparation {
        (**self).preparation()
    }

    async fn run(
        &mut self,
        statement: &Statement,
        preparation: Preparation,
    ) -> Result<StatementResult, sqlx::Error> {
        (**self).run(statement, preparation).await
    }
}
