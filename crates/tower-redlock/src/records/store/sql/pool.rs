//! The pools that the store accepts.

use sqlx::AnyPool;
#[cfg(feature = "postgres")]
use sqlx::PgPool;
#[cfg(feature = "sqlite")]
use sqlx::SqlitePool;

use super::run::{StoreState, run};
use super::statement::{SqlFuture, Statement, StatementResult};
use super::url::{is_postgres, is_sqlite_in_memory};

/// The pools that [`SqlRecords::from_pool`](super::SqlRecords::from_pool) accepts: an `AnyPool`, a
/// `PgPool` with the `postgres` feature, and a `SqlitePool` with the `sqlite` feature.
///
/// The trait is sealed. The pool must come from `sqlx` 0.9.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a pool that `SqlRecords` accepts: it needs one of `sqlx` 0.9, and \
               the feature of its database",
    label = "not an `AnyPool`, `PgPool` or `SqlitePool` of `sqlx` 0.9",
    note = "set `sqlx = \"0.9\"` in your Cargo.toml; `cargo tree -i sqlx` lists the versions in \
            use",
    note = "a `PgPool` needs the feature `postgres` of `tower-redlock`, and a `SqlitePool` needs \
            the feature `sqlite`",
    note = "to keep another version of `sqlx`, call `SqlRecords::connect` with the URL of the \
            database"
)]
pub trait RecordPool: sealed::IntoPool {}

pub(super) mod sealed {
    #[expect(
        unnameable_types,
        reason = "a trait without a public path can't be implemented by other crates"
    )]
    pub trait IntoPool {
        fn into_pool(self) -> super::Pool;
    }
}

#[derive(Clone, Debug)]
#[expect(unnameable_types, reason = "a sealed trait has a method with this type")]
pub enum Pool {
    Any(AnyPool),
    #[cfg(feature = "postgres")]
    Postgres(PgPool),
    #[cfg(feature = "sqlite")]
    Sqlite(SqlitePool),
}

impl Pool {
    pub(super) fn is_postgres(&self) -> bool {
        match self {
            Self::Any(pool) => is_postgres(pool.connect_options().database_url.as_str()),
            #[cfg(feature = "postgres")]
            Self::Postgres(_) => true,
            #[cfg(feature = "sqlite")]
            Self::Sqlite(_) => false,
        }
    }

    /// Returns whether the pool has several connections that each open their own in-memory SQLite
    /// database. That happens only with an `AnyPool`, because the connections of a `SqlitePool`
    /// share one database.
    pub(super) fn has_databases_in_memory(&self) -> bool {
        match self {
            Self::Any(pool) => {
                is_sqlite_in_memory(pool.connect_options().database_url.as_str())
                    && pool.options().get_max_connections() > 1
            }
            #[cfg(feature = "postgres")]
            Self::Postgres(_) => false,
            #[cfg(feature = "sqlite")]
            Self::Sqlite(_) => false,
        }
    }

    pub(super) fn max_connections(&self) -> u32 {
        match self {
            Self::Any(pool) => pool.options().get_max_connections(),
            #[cfg(feature = "postgres")]
            Self::Postgres(pool) => pool.options().get_max_connections(),
            #[cfg(feature = "sqlite")]
            Self::Sqlite(pool) => pool.options().get_max_connections(),
        }
    }

    /// This is a build boundary (see ARCHITECTURE.md): it must not become an `async fn`, whose body
    /// would be compiled in the application's crate.
    pub(super) fn run<'a>(
        &'a self,
        state: &'a StoreState,
        statement: Statement,
    ) -> SqlFuture<'a, StatementResult> {
        // Boxing also keeps these large futures from increasing the size of each request's future.
        match self {
            Self::Any(pool) => Box::pin(run(pool, state.queue.as_ref(), state, statement)),
            #[cfg(feature = "postgres")]
            Self::Postgres(pool) => Box::pin(run(pool, None, state, statement)),
            #[cfg(feature = "sqlite")]
            Self::Sqlite(pool) => Box::pin(run(pool, None, state, statement)),
        }
    }
}

macro_rules! pools {
    ($($(#[$feature:meta])* $pool:ty => $variant:ident,)+) => {$(
        $(#[$feature])*
        impl sealed::IntoPool for $pool {
            fn into_pool(self) -> Pool {
                Pool::$variant(self)
            }
        }

        $(#[$feature])*
        impl RecordPool for $pool {}
    )+};
}

pools! {
    AnyPool => Any,
    #[cfg(feature = "postgres")]
    PgPool => Postgres,
    #[cfg(feature = "sqlite")]
    SqlitePool => Sqlite,
}
