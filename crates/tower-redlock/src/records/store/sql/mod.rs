//! The store in SQLite or PostgreSQL.

mod cache;
mod connecting;
mod expired;
mod lent;
mod permission;
mod pool;
mod pooler;
mod queue;
pub(crate) mod row;
mod run;
mod sqlite_file;
mod ssl_mode;
pub(crate) mod statement;
mod tls_advice;
mod url;

use std::error::Error;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use redlock_core::FencingToken;
use sqlx::any::{AnyConnectOptions, AnyPoolOptions};
use sqlx::{Any, AnyConnection, AnyPool, Executor};

use self::connecting::ConnectionProbe;
use self::pool::Pool;
pub use self::pool::RecordPool;
use self::queue::Queue;
use self::row::now;
use self::run::StoreState;
pub(crate) use self::run::is_refused;
use self::statement::{SqlFuture, Statement, StatementResult};
use self::tls_advice::with_tls_advice;
use self::url::{check_scheme, is_sqlite_in_memory, without_password};
use super::admission::Admission;
use super::readable::Listing;
use super::record::Record;
use super::{Begun, Entry, Existing, RecordStore, WriteResult};
use crate::BoxError;
use crate::records::attempt::Attempt;
use crate::records::id::RecordId;

/// The time after which an idle connection to PostgreSQL is closed. Some firewalls forget a
/// connection that has been idle for four minutes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Creates the table and its indexes in PostgreSQL, unless the index that is created last already
/// exists. Without that check, `CREATE INDEX IF NOT EXISTS` would block all writers each time an
/// instance starts.
///
/// Concurrent `CREATE TABLE IF NOT EXISTS` statements can fail, so an advisory lock serializes
/// them. The number of that lock is the word `redlock` in ASCII.
const CREATE: &str = concat!(
    "SET LOCAL lock_timeout = '10s'; DO $$ BEGIN \
     IF to_regclass('idempotency_records_unfinished') IS NULL THEN \
     PERFORM pg_advisory_xact_lock(32199629335389035);\n",
    include_str!("../../../../migrations/postgres.sql"),
    "END IF; END $$"
);

/// Returns the schema of the table and the current schema, if PostgreSQL's `search_path` finds the
/// table outside of the current schema. The query calls only functions and reads no tables, because
/// a role may lack the permission to read catalog tables such as `pg_class`.
const OTHER_SCHEMA: &str = "SELECT searched::text, current_schema()::text FROM \
                            unnest(current_schemas(false)) AS searched WHERE searched <> \
                            current_schema() AND to_regclass(quote_ident(searched) || \
                            '.idempotency_records') = to_regclass('idempotency_records')";

/// A store in the `idempotency_records` table of SQLite (`sqlite` feature) or PostgreSQL
/// (`postgres` feature).
///
/// Give the store the pool that the application already has, or the URL of a database:
#[cfg_attr(feature = "postgres", doc = "```no_run")]
#[cfg_attr(not(feature = "postgres"), doc = "```ignore")]
/// # async fn records(pool: sqlx::PgPool) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// use tower_redlock::records::SqlRecords;
///
/// let records = SqlRecords::from_pool(pool);
/// # let _ = records;
/// let records = SqlRecords::connect("postgres://payments@localhost/payments").await?;
/// records.create_table().await?;
/// # Ok(()) }
/// ```
///
/// Add [`SQLITE`](Self::SQLITE) or [`POSTGRES`](Self::POSTGRES) to your migrations, or call
/// [`create_table`](Self::create_table).
///
/// If PostgreSQL runs with `synchronous_commit = off`, the store turns the setting `on` for each
/// transaction that writes a record, because a crash or a failover would otherwise lose the latest
/// records. This includes your own transactions in which you save a record. Such a commit waits for
/// the disk, and for the standbys in `synchronous_standby_names`. The store overrides only `off`:
/// it leaves `local` as it is, even though a commit then waits for no standby. The store's database
/// role needs `EXECUTE` on `set_config`, which every role has by default.
///
/// The store deletes expired records once a minute while it gets requests, beginning a minute after
/// the first request. [`keep_expired`](Self::keep_expired) turns that off.
///
/// Under overload, new requests wait in a queue that the clones of a store share. So create one
/// store for each pool, and clone it for further layers.
///
/// # PostgreSQL with a standby
///
/// A URL can name only one host, so use a DNS name or a proxy that always leads to the primary.
///
/// **Use synchronous replication, because a retry runs the handler again if its record is lost.**
/// With asynchronous replication, a failover loses all records that the standby has not received.
/// After a network partition between the primary and the standby, these are all records since the
/// partition began. `synchronous_commit = on` does not prevent this loss unless there is a
/// synchronous standby. As long as your replication is asynchronous, check for duplicate charges
/// after each failover.
///
/// **With either kind of replication, a failover has to stop the old primary, or close its
/// sessions.** The store's open connections do not follow a host name to its new address, so they
/// keep writing records that the new primary never gets. Writes that wait for a standby can also
/// occupy the whole pool long after the old primary has stopped answering, and requests get a 503
/// meanwhile. HAProxy closes the sessions if you set `on-marked-down shutdown-sessions`.
///
/// Run two standbys, so that either can confirm a commit. For standbys with the names `a` and `b`,
/// the setting is `synchronous_standby_names = 'ANY 1 (a, b)'`. The name of a standby is not its
/// host name, but its `application_name`, which `pg_stat_replication` shows on the primary. If no
/// standby has one of these names, all commits wait.
///
/// With two standbys, a failover has to promote the one that is further ahead, because the other
/// one can lack committed records. You can compare the standbys only if both answer. If one has
/// failed together with the primary, the remaining standby can lack committed records, so check for
/// duplicate charges if you promote it.
///
/// If your only synchronous standby is unavailable for more than two minutes, a request whose
/// handler never ran can look interrupted. The commit of its in-progress record waits for the
/// standby, and can complete after the layer has given up removing that record. Retries of the
/// request then get a 409 until you reconcile it with `redlock records settle --not-done`. By
/// default, that command skips the records of the last 15 minutes. See
/// [`docs/operate/reconciling.md`] for the steps.
///
/// # Broken connections
///
/// The store retries a statement if PostgreSQL closes the connection, has become read-only in a
/// failover, or reports a deadlock or a serialization failure.
///
/// After a lost connection, the first try of a write may have been applied, so the retry has to
/// recognize its own row by the fencing token. Deletions and writes without a token can't do that,
/// and are not retried after a lost connection. Instead, the store pings the connection before it
/// sends them.
///
/// While the database is read-only, stored responses are still replayed, and other requests are
/// rejected with a 503. While the database accepts no connections, the store logs the reason. It
/// opens one extra connection, outside of the pool, to find that reason.
///
/// A firewall may drop idle connections without telling either side. So if a statement of the store
/// gets no answer for four seconds, the store closes the idle connections of the pool. This does
/// not cover your own statements on a shared pool: after each of them, SQLx pings the connection
/// without a timeout, so dead connections can still fill the pool. To prevent that, set the pool's
/// `idle_timeout` to a minute, as [`connect`](Self::connect) does.
///
/// # Poolers
///
/// If a connection pooler such as PgBouncer or Pgpool-II is in front of PostgreSQL, note the
/// following:
///
/// - **Don't let PgBouncer ignore a `search_path` in the `options` of the URL.** The store would
///   use a table in another schema and miss its records, so retries would run the handler again.
///   Instead, set the path on a role that only this service uses, with
///   `ALTER ROLE … SET search_path`. Open connections keep their old path, so run `RECONNECT` and
///   `WAIT_CLOSE` in PgBouncer's console. Then remove the path from the URL.
/// - A pooler has to send the store's reads to the primary. If the lookup of a new request reaches
///   a standby, the request gets a 503. Pgpool-II sends these reads to the primary as long as its
///   `allow_sql_comments` is off, which is the default.
/// - Some poolers lose prepared statements, such as PgBouncer before 1.21 with
///   `pool_mode = transaction`. The store then logs a warning, and runs each statement in a
///   transaction, which takes four round trips. It does the same if SQLx's statement cache is off.
///   To avoid that, update PgBouncer and set `max_prepared_statements`, or use
///   `pool_mode = session` with room for all connections of all instances.
/// - PgBouncer's `pool_mode = statement` forbids transactions. In this mode, set
///   `max_prepared_statements` and leave SQLx's statement cache on. Otherwise the store needs
///   transactions, and requests are rejected.
/// - With its first statement, the store starts a test of whether a pooler loses prepared
///   statements. This *pooler probe* takes two extra connections and about 30 round trips, and
///   statements wait up to three seconds for its result. To finish the probe before the first
///   request, await [`create_table`](Self::create_table) or
///   [`loses_prepared_statements`](Self::loses_prepared_statements) at startup.
///
/// AWS Lambda and Cloud Run can freeze a process between two requests. If the process is frozen
/// while the store has a transaction open, that transaction occupies one of the pooler's
/// connections to PostgreSQL. Two kinds of transactions can outlast a request:
///
/// - The store tests the pooler at its first statement, with a few transactions. The first request
///   can end before that test if a round trip to the database takes more than about 85 ms. So await
///   `SqlRecords::create_table` at startup, which waits for the test.
/// - If SQLx's statement cache is off, or the pooler loses prepared statements, the store runs each
///   statement in a transaction, even in the background. So leave the cache on, and use a pooler
///   that keeps prepared statements.
#[doc = redlock_core::manual_links!("docs/operate/reconciling.md")]
#[derive(Clone, Debug)]
pub struct SqlRecords {
    pool: Pool,
    state: Arc<StoreState>,
    admission: Arc<Admission>,
    keeps_expired: bool,
}

impl SqlRecords {
    /// The statements that create the table in SQLite.
    pub const SQLITE: &str = include_str!("../../../../migrations/sqlite.sql");

    /// The statements that create the table in PostgreSQL.
    pub const POSTGRES: &str = include_str!("../../../../migrations/postgres.sql");

    /// Creates a store on a pool of the application: an `AnyPool`, a `PgPool` with the `postgres`
    /// feature, or a `SqlitePool` with the `sqlite` feature.
    #[cfg_attr(feature = "sqlite", doc = "```")]
    #[cfg_attr(not(feature = "sqlite"), doc = "```ignore")]
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), sqlx::Error> {
    /// use sqlx::sqlite::SqlitePoolOptions;
    /// use tower_redlock::records::SqlRecords;
    ///
    /// let options = SqlitePoolOptions::new().test_before_acquire(false);
    /// let pool = options.connect("sqlite::memory:").await?;
    /// let records = SqlRecords::from_pool(pool.clone());
    /// records.create_table().await?;
    /// # assert_eq!(records.delete_expired().await?, 0);
    /// # Ok(()) }
    /// ```
    ///
    /// **If your code runs `SET search_path` on this pool, keep only one table of records,** in a
    /// schema that every path includes, such as `public`. The store uses any connection of the
    /// pool, with the path that was last set on it. If each tenant's schema had its own table, a
    /// retry could look in a different table than the original request, and would run the handler
    /// again. All tenants share the one table, so the layer's
    /// [`caller`](crate::idempotency::IdempotencyLayer::caller) has to include the tenant.
    ///
    /// If you already have a table in each schema, merge them. First make sure that the caller
    /// includes the tenant. Then stop all instances, create the table in `public`, and run the
    /// statements below for each schema, here `acme`. Before the next start, add `public` to every
    /// path, and remove the migrations that create the other tables.
    ///
    /// ```sql
    /// INSERT INTO public.idempotency_records SELECT * FROM acme.idempotency_records
    /// WHERE expires_at > extract(epoch FROM now()) ON CONFLICT DO NOTHING;
    /// ALTER TABLE acme.idempotency_records RENAME TO old_idempotency_records;
    /// ```
    ///
    /// **If your own tables are in the same SQLite file, begin each transaction that writes with
    /// `pool.begin_with("BEGIN IMMEDIATE")`.** The store writes to the file for each new request.
    /// Suppose that your transaction begins with a plain `begin()`, reads, and then writes while
    /// the store is writing. Your write does not wait for the store, but fails at once with
    /// "database is locked". If your handler then returns a 500, the outcome of its request counts
    /// as unknown.
    ///
    /// If your own queries share a small PostgreSQL pool with the store, await
    /// [`create_table`](Self::create_table) or
    /// [`loses_prepared_statements`](Self::loses_prepared_statements) at startup. Otherwise the
    /// store's first statements occupy their connections while they wait for the [pooler
    /// probe](SqlRecords#poolers), and your queries can fail because the pool has no connection
    /// left.
    ///
    /// By default, a SQLx pool pings a connection before each statement, which adds three round
    /// trips to a new request and one to a replay. The store does not need the ping, and
    /// [`connect`](Self::connect) turns it off. Set `test_before_acquire(false)` on your pool,
    /// unless your own statements rely on the ping. The ping is also a risk for an in-memory SQLite
    /// database: if a request is cancelled during the ping, SQLx closes the connection, which can
    /// destroy the database.
    ///
    /// With PostgreSQL 14 or later, run `SET client_connection_check_interval = '5s'` on each new
    /// connection, as [`connect`](Self::connect) does. Otherwise PostgreSQL does not notice that
    /// the store has closed the connection of a request that timed out. While the table is locked,
    /// the statements of such requests keep waiting, and can use up the server's connections.
    ///
    /// With an `AnyPool` for SQLite in memory, each connection has a separate database. Use
    /// [`connect`](Self::connect) for tests, or a pool with one connection that is never closed.
    #[must_use]
    pub fn from_pool(pool: impl RecordPool) -> Self {
        Self::with_queue(pool.into_pool(), None)
    }

    /// Creates a store on a pool that nobody else uses.
    fn on_own_pool(pool: AnyPool) -> Self {
        let queue = Queue::of(&pool);
        let pool = Pool::Any(pool);
        // A `Queue` exists to save pings. SQLite needs none, because its ping takes no network
        // round trip.
        let queue = pool.is_postgres().then_some(queue);
        Self::with_queue(pool, queue)
    }

    fn with_queue(pool: Pool, queue: Option<Queue<Any>>) -> Self {
        let state = Arc::new(StoreState::new(ConnectionProbe::new(pool.is_postgres()), queue));
        let admission = Admission::new(pool.max_connections() as usize).into();
        Self { pool, state, admission, keeps_expired: false }
    }

    /// Creates a store on an `AnyPool`. [`from_pool`](Self::from_pool) also accepts a `PgPool` or a
    /// `SqlitePool`.
    #[must_use]
    pub fn new(pool: AnyPool) -> Self {
        Self::from_pool(pool)
    }

    /// Creates a store in the database with this URL. The store opens up to ten connections to
    /// PostgreSQL, or one connection to SQLite.
    ///
    /// | URL | database |
    /// |---|---|
    /// | `postgres://user@host/database` | PostgreSQL |
    /// | `sqlite://records.db` | an existing file, relative to the working directory |
    /// | `sqlite:///var/lib/app/records.db` | an existing file, by its absolute path |
    /// | `sqlite://records.db?mode=rwc` | a file that is created if it is missing, with mode 600 |
    /// | `sqlite::memory:` | the memory of the process; dropped with the last clone |
    ///
    /// # TLS for PostgreSQL
    ///
    /// Use `?sslmode=verify-full` on any network that you don't trust. The server's certificate
    /// then has to name the host of the URL. It also has to be issued by a certificate authority
    /// (CA) that the system trusts, or by one in the PEM file that `sslrootcert` names. The other
    /// modes protect less:
    ///
    /// | parameters | mode | accepts |
    /// |---|---|---|
    /// | none | `prefer` | any certificate, and a server without TLS |
    /// | `sslmode=require`, or `ssl=true` without a mode | `require` | any certificate |
    /// | `sslmode=verify-ca` | `verify-ca` | a certificate from those CAs for any host name, which includes anybody's certificate from a public CA |
    ///
    /// If the URL has `sslrootcert`, and the mode is `require` or is not set, the store uses
    /// `verify-full`. If the URL has no `sslmode`, the environment variable `PGSSLMODE` sets the
    /// mode. With `verify-ca`, SQLx panics if two crypto providers of rustls are enabled. To
    /// prevent that, see [`docs/start/installation.md#if-your-build-has-both-providers`].
    ///
    /// In `sslrootcert=system` and `PGSSLROOTCERT=system`, the value is not a file name. It selects
    /// the CAs that the system trusts, and turns each mode except `disable` into `verify-full`. So
    /// a database without TLS, including one on a Unix socket, then needs `sslmode=disable`.
    ///
    /// # SQLite files
    ///
    /// Don't use `mode=rwc` in production. If the service is started in the wrong directory or
    /// without its volume, that mode silently creates an empty database, and retries of earlier
    /// requests run the handler again.
    ///
    /// While a SQLite file is being backed up, requests have to wait. To avoid that, run
    /// `PRAGMA journal_mode = WAL` on the file once. **If you then move or copy the file, take its
    /// `-wal` file along.** Even after a clean shutdown, the latest records may exist only in the
    /// `-wal` file.
    ///
    /// If your own tables are in that file too, begin your transactions with `BEGIN IMMEDIATE`.
    /// [`from_pool`](Self::from_pool) explains why.
    ///
    /// # Drivers
    ///
    /// This function installs the default drivers of `sqlx::any`. If the application has already
    /// called `install_drivers`, SQLx panics. This function catches that panic and uses the drivers
    /// of the application, but the panic message is printed once. A program that installs its own
    /// drivers and has `panic = "abort"` must use [`from_pool`](Self::from_pool).
    ///
    /// # Errors
    ///
    /// - PostgreSQL or its pooler rejects the connection. The error is an `Error::Configuration`
    ///   that gives the reason, but omits the server's own message, which may quote the password of
    ///   a mistyped URL.
    /// - PostgreSQL has no TLS although the mode requires it, its certificate is rejected, or a
    ///   certificate file can't be read. The error names the file or the setting to change.
    /// - The SQLite file does not exist, or can't be opened.
    /// - A timeout, if PostgreSQL accepts no connection for 30 seconds. The log has the reason.
    /// - A URL whose scheme is not `postgres`, `postgresql` or `sqlite`.
    /// - A missing driver, if the `sqlite` or `postgres` feature is not enabled, or the application
    ///   has installed other drivers.
    ///
    /// # Cancel safety
    ///
    /// The future may be dropped at any time.
    #[doc = redlock_core::manual_links!(
        "docs/start/installation.md#if-your-build-has-both-providers",
    )]
    pub async fn connect(url: &str) -> Result<Self, sqlx::Error> {
        Self::open_boxed(url).await
    }

    /// This is a build boundary (see ARCHITECTURE.md): it must not become an `async fn`, whose body
    /// would be compiled in the application's crate.
    fn open_boxed(url: &str) -> SqlFuture<'_, Self> {
        Box::pin(Self::open(url))
    }

    async fn open(url: &str) -> Result<Self, sqlx::Error> {
        check_scheme(url)?;
        connecting::install_drivers();
        // SQLx closes a connection if its caller is dropped during the pool's ping, and that would
        // destroy a database in memory.
        let options = AnyPoolOptions::new().test_before_acquire(false);
        let pool = if is_sqlite_in_memory(url) {
            // An in-memory database is lost when its connection closes, so the pool must keep that
            // connection open.
            let one = options.max_connections(1).min_connections(1);
            one.idle_timeout(None).max_lifetime(None).connect("sqlite::memory:").await
        } else {
            let database: AnyConnectOptions = url.parse()?;
            match database.database_url.scheme() {
                // Use one connection, because the pool's queue is fair. Several connections would
                // compete for SQLite's file lock, and that lock is not fair.
                "sqlite" => sqlite_file::connect(options.max_connections(1), database).await,
                _ => connect_to_postgres(options, database).await,
            }
        };
        Ok(Self::on_own_pool(pool.map_err(connecting::explained)?))
    }

    /// For the `redlock` CLI, which often ends after one lookup: saves the two connections and 30 round
    /// trips of the pooler probe until the first write.
    pub(crate) fn defer_pooler_probe(&self) {
        self.state.defers_pooler_probe.store(true, Ordering::Relaxed);
    }

    /// Turns off the automatic deletion of expired records, for example to keep them for an audit.
    ///
    /// By default, the store deletes expired records once a minute while it gets requests. With
    /// this setting, they stay in the table until you call
    /// [`delete_expired`](Self::delete_expired). Set it in all instances, because any instance
    /// without it deletes the expired records of all.
    #[must_use]
    pub fn keep_expired(self) -> Self {
        Self { keeps_expired: true, ..self }
    }

    /// Creates the table unless it exists. Several instances may call this at the same time.
    ///
    /// PostgreSQL looks for the table in all schemas of its `search_path`. If it finds the table
    /// outside of the current schema, such as in `public` with the path `billing, public`, the
    /// store uses that table and logs a warning. It creates no second table, because that would
    /// hide the existing records, and retries would run the handler again.
    ///
    /// The warning matters if another service uses the same table: a webhook that one service has
    /// handled then counts as a duplicate in the other. To give a service its own table, stop the
    /// service, run [`POSTGRES`](Self::POSTGRES) in its schema, and copy its records there. If the
    /// table is already in the right schema, avoid the warning by putting that schema first in the
    /// path, or by not calling this function.
    ///
    /// # Errors
    ///
    /// - An error of the database.
    /// - A timeout, if another instance has been creating the table for more than ten seconds.
    /// - The pool is an `AnyPool` with several connections to an in-memory SQLite database, so that
    ///   each connection would have a separate database.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the table may or may not be created.
    pub async fn create_table(&self) -> Result<(), sqlx::Error> {
        self.create().await
    }

    /// This is a build boundary (see ARCHITECTURE.md): it must not become an `async fn`, whose body
    /// would be compiled in the application's crate.
    fn create(&self) -> SqlFuture<'_, ()> {
        Box::pin(async move {
            if self.pool.has_databases_in_memory() {
                let fix = "each connection of the pool has a separate SQLite database in memory: \
                           set `max_connections` to 1";
                return Err(sqlx::Error::Configuration(fix.into()));
            }
            // Finish the pooler probe now. Until it has ended, each statement runs in a
            // transaction, which would cost the first requests extra round trips.
            self.finish_probe().await?;
            if self.pool.is_postgres()
                && let [schema, current_schema] =
                    &*self.run(Statement::texts(OTHER_SCHEMA)).await?.texts
            {
                tracing::warn!(
                    schema,
                    current_schema,
                    "the table idempotency_records is outside of the current schema; if another \
                     service uses it too, each can take new requests for duplicates: see \
                     `SqlRecords::create_table`"
                );
                return Ok(());
            }
            self.run(Statement::script(CREATE).on_sqlite(Self::SQLITE)).await.map(drop)
        })
    }

    /// Returns true if a connection pooler between this process and PostgreSQL loses prepared
    /// statements, as PgBouncer before 1.21 does with `pool_mode = transaction`.
    ///
    /// The store works with such a pooler. But the application's own statements fail at random,
    /// unless they are in a transaction and have `persistent(false)`.
    ///
    /// The answer comes from the [pooler probe](SqlRecords#poolers), which this method waits for.
    /// The probe can miss such a pooler, especially a busy one, so `false` is no guarantee. The
    /// store then notices the pooler only when one of the store's own statements fails because of
    /// it.
    ///
    /// # Errors
    ///
    /// An error of the database, or a timeout if the probe was interrupted twice because its
    /// runtime ran no tasks.
    ///
    /// # Cancel safety
    ///
    /// The future may be dropped at any time.
    pub async fn loses_prepared_statements(&self) -> Result<bool, sqlx::Error> {
        if !self.finish_probe().await? {
            let cause = "the probe for a pooler was interrupted, because its runtime ran no tasks";
            return Err(io::Error::new(io::ErrorKind::TimedOut, cause).into());
        }
        Ok(self.state.pooler.loses_statements())
    }

    /// Deletes the expired records and returns their number. By default, the store also deletes
    /// them in the background while it gets requests.
    ///
    /// # Errors
    ///
    /// An error of the database.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, some of the records may be deleted.
    pub async fn delete_expired(&self) -> Result<u64, sqlx::Error> {
        let now = now().map_err(sqlx::Error::Encode)?;
        let mut deleted = 0;
        loop {
            match self.run(row::delete_expired(now, 1000)).await?.changed {
                0 => return Ok(deleted),
                rows => deleted += rows,
            }
        }
    }

    /// For the `redlock` CLI: like `unfinished`, but returns damaged records in the list instead of
    /// failing. They count toward `limit`.
    pub(crate) async fn listing(&self, limit: usize) -> Result<Listing, BoxError> {
        let result = self.run(row::unfinished(limit)?).await?;
        Ok(listing_of(result))
    }

    /// Runs a trivial statement, which starts the pooler probe, and waits for the probe. Returns
    /// true if the probe has ended or is not needed, and false if it was interrupted twice.
    async fn finish_probe(&self) -> Result<bool, sqlx::Error> {
        // The probe may already be running on another runtime. If that runtime shuts down or
        // stalls, the second iteration starts the probe again on the current runtime.
        for _ in 0..2 {
            self.run(Statement::script("SELECT 1")).await?;
            self.state.pooler.end_of_probe().await;
            if !self.pool.is_postgres() || self.state.pooler.is_probed() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn run(&self, statement: Statement) -> Result<StatementResult, sqlx::Error> {
        self.pool.run(&self.state, statement).await
    }

    /// Starts the deletion of expired records and the count of overdue requests, if they are due.
    ///
    /// This is a separate function because the body of an `async fn` such as `find` is compiled in
    /// the application's crate, together with the tasks that it spawns.
    fn start_due_tasks(&self) {
        if !self.keeps_expired {
            expired::delete_sometimes(&self.pool, &self.state);
        }
        self.state.overdue.count_if_due(self);
    }

    async fn write(&self, statement: Statement) -> Result<WriteResult, BoxError> {
        Ok(write_result(self.run(statement).await?.changed))
    }
}

impl RecordStore for SqlRecords {
    async fn find(&self, id: &RecordId) -> Result<Option<Entry>, BoxError> {
        let statement = row::find(id)?;
        let read = async { self.run(statement).await.map_err(with_advice) };
        let rows = self.state.probe.read(read).await?.rows;
        self.start_due_tasks();
        let found = row::found(rows).inspect_err(|_| self.state.pooler.note_lost_statement())?;
        Ok(found.transpose()?.map(|(_, entry)| entry))
    }

    async fn begin(
        &self,
        id: &RecordId,
        attempt: Attempt,
        existing: Existing,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        self.write(row::write(id, Entry::Unfinished(attempt), existing, token)?).await
    }

    /// Tries the write before the read, because the layer calls this method for ids that had no
    /// entry a moment ago. Only a duplicate request needs the read.
    async fn find_or_begin(
        &self,
        id: &RecordId,
        attempt: Attempt,
        token: Option<FencingToken>,
    ) -> Result<Begun, BoxError> {
        match self.begin(id, attempt, Existing::Keep, token).await {
            Ok(WriteResult::Stored) => Ok(Begun::Stored),
            Ok(WriteResult::Superseded) => {
                Ok(self.find(id).await?.map_or(Begun::Superseded, Begun::Found))
            }
            // The database has rejected the write, for example because it is read-only. A stored
            // response can still be read and replayed.
            Err(error) if is_refused(&error) => match self.find(id).await {
                Ok(Some(entry)) => Ok(Begun::Found(entry)),
                _ => Err(error),
            },
            Err(error) => Err(error),
        }
    }

    async fn save(
        &self,
        id: &RecordId,
        record: Record,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        self.write(row::write(id, Entry::Finished(record), Existing::Replace, token)?).await
    }

    async fn abort(
        &self,
        id: &RecordId,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        self.write(row::abort(id, token)?).await
    }

    async fn unfinished(&self, limit: usize) -> Result<Vec<(RecordId, Attempt)>, BoxError> {
        self.listing(limit).await?.complete()
    }

    fn admission(&self) -> Option<&Admission> {
        Some(&self.admission)
    }
}

async fn connect_to_postgres(
    options: AnyPoolOptions,
    mut database: AnyConnectOptions,
) -> Result<AnyPool, sqlx::Error> {
    ssl_mode::apply(&mut database);
    let options = options.after_connect(|connection, _| Box::pin(notice_closed(connection)));
    let options = options.idle_timeout(IDLE_TIMEOUT);
    let pool = Box::pin(options.connect_with(database.clone()));
    let pool = ConnectionProbe::new(true).wait_for(&database, pool).await;
    pool.map_err(without_password).map_err(|error| with_tls_advice(error, &database))
}

/// Tells PostgreSQL to cancel a statement soon after its client has disconnected. Otherwise
/// abandoned statements that wait for a locked table would use up the server's connections.
/// PostgreSQL before 14 rejects the setting, and that error is ignored.
async fn notice_closed(connection: &mut AnyConnection) -> Result<(), sqlx::Error> {
    let setting = connection.execute("SET client_connection_check_interval = '5s'").await;
    match setting {
        Err(error) if error.as_database_error().is_none() => Err(error),
        _ => Ok(()),
    }
}

/// If the table does not exist, adds the advice to create it to the error.
fn with_advice(error: sqlx::Error) -> BoxError {
    let is_missing = error.as_database_error().is_some_and(|error| {
        error.code().is_some_and(|code| code == "42P01")
            || error.message().contains("no such table")
    });
    if is_missing { MissingTable(error).into() } else { error.into() }
}

/// The error of a statement on a database without the table.
#[derive(Debug)]
pub struct MissingTable(sqlx::Error);

impl fmt::Display for MissingTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; call `SqlRecords::create_table` once", self.0)
    }
}

impl Error for MissingTable {}

/// This is a build boundary (see ARCHITECTURE.md): inside its `async` caller, this code would be
/// compiled in the application's crate.
fn listing_of(result: StatementResult) -> Listing {
    let mut listing = Listing::default();
    for row in result.rows.into_iter().filter_map(|row| row.entry) {
        match row {
            Ok((id, Entry::Unfinished(attempt))) => listing.attempts.push((id, attempt)),
            Ok((_, Entry::Finished(_))) => {}
            Err(damaged) => listing.damaged.push(damaged),
        }
    }
    listing
}

pub(crate) fn write_result(rows: u64) -> WriteResult {
    match rows {
        0 => WriteResult::Superseded,
        _ => WriteResult::Stored,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(feature = "sqlite")]
    #[tokio::test]
    async fn requests_delete_expired_records_and_no_others() {
        use std::time::SystemTime;

        use tokio::time::Instant;

        use crate::records::Fingerprint;

        let records = SqlRecords::connect("sqlite::memory:").await.unwrap();
        records.create_table().await.unwrap();
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
        let id = |number: u64| format!("{number:064x}").parse::<RecordId>().unwrap();
        let kept = [now + 3600, u64::MAX];

        for (number, expires_at) in (0..250).map(|_| now).chain(kept).enumerate() {
            let attempt = Attempt::new(Fingerprint::from_bytes([7; 32]), now, expires_at);
            let id = id(number as u64);
            records.begin(&id, attempt, Existing::Keep, None).await.unwrap();
        }
        records.find(&id(0)).await.unwrap();
        assert!(records.state.cleanup.lock().task.is_empty(), "not in the first minute");

        records.state.cleanup.lock().next = Some(Instant::now());
        records.clone().keep_expired().find(&id(0)).await.unwrap();
        assert!(records.state.cleanup.lock().task.is_empty(), "it is turned off");

        records.find(&id(0)).await.unwrap();
        let mut task = std::mem::take(&mut records.state.cleanup.lock().task);
        task.join_next().await.unwrap().unwrap();
        records.find(&id(0)).await.unwrap();
        assert!(records.state.cleanup.lock().task.is_empty(), "once a minute");

        let Pool::Any(pool) = &records.pool else { panic!("`connect` makes an `AnyPool`") };
        let left = sqlx::query_scalar::<_, i64>("SELECT count(*) FROM idempotency_records");
        assert_eq!(left.fetch_one(pool).await.unwrap(), 2);
        assert_eq!(records.unfinished(9).await.unwrap().len(), 2);

        let of_fast_clock = row::delete_expired(now as i64 + 7200, 9);
        assert_eq!(records.run(of_fast_clock).await.unwrap().changed, 0);
    }

    #[cfg(feature = "sqlite")]
    #[tokio::test]
    async fn a_store_has_one_connection_to_a_sqlite_file() {
        let directory = tempfile::tempdir().unwrap();
        let url = format!("sqlite://{}/records.db?mode=rwc", directory.path().display());
        let records = SqlRecords::connect(&url).await.unwrap();
        assert!(
            matches!(records.pool, Pool::Any(pool) if pool.options().get_max_connections() == 1)
        );
    }
}
