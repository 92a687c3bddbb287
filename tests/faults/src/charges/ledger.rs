//! The charges, in SQLite. The ledger itself does not prevent duplicate charges: the lock and its
//! token have to, and the run counts the duplicates.

use std::path::Path;
use std::time::Duration;

use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode, SqlitePoolOptions, SqliteSynchronous};
use sqlx::{SqlitePool, query, query_as, query_scalar};

#[derive(Clone, Debug)]
pub(crate) struct Ledger(SqlitePool);

const TABLES: [&str; 3] = [
    "CREATE TABLE IF NOT EXISTS fences (account TEXT PRIMARY KEY, fence INTEGER NOT NULL)",
    "CREATE TABLE IF NOT EXISTS charges (id INTEGER PRIMARY KEY, charge TEXT NOT NULL)",
    "CREATE INDEX IF NOT EXISTS charges_by_name ON charges (charge)",
];

impl Ledger {
    /// Opens the ledger in the folder of a run. All services share it.
    pub(crate) async fn open(folder: &Path) -> sqlx::Result<Self> {
        open_file(&folder.join("ledger.db"), &TABLES).await.map(Self)
    }

    /// Locks out earlier holders of the lock on the account, before anything is read under it.
    /// Returns `false` if a later holder was here.
    pub(crate) async fn lock_out_earlier(&self, account: &str, fence: i64) -> sqlx::Result<bool> {
        let updated = query(
            "INSERT INTO fences (account, fence) VALUES (?1, ?2) ON CONFLICT (account)
             DO UPDATE SET fence = excluded.fence WHERE fences.fence <= excluded.fence",
        );
        let updated = updated.bind(account).bind(fence).execute(&self.0).await?;
        Ok(updated.rows_affected() == 1)
    }

    pub(crate) async fn is_charged(&self, charge: &str) -> sqlx::Result<bool> {
        let found = query_scalar("SELECT EXISTS (SELECT 1 FROM charges WHERE charge = ?)");
        found.bind(charge).fetch_one(&self.0).await
    }

    /// Records a charge, unless a later holder of the lock on the account was here.
    pub(crate) async fn charge(
        &self,
        charge: &str,
        account: &str,
        fence: Option<i64>,
    ) -> sqlx::Result<bool> {
        let insert = query(
            "INSERT INTO charges (charge) SELECT ?1 WHERE ?3 IS NULL
             OR EXISTS (SELECT 1 FROM fences WHERE account = ?2 AND fence <= ?3)",
        );
        let inserted = insert.bind(charge).bind(account).bind(fence).execute(&self.0).await?;
        Ok(inserted.rows_affected() == 1)
    }

    /// The number of charges that were made, and of those that were made more than once.
    pub(crate) async fn totals(&self) -> sqlx::Result<(i64, i64)> {
        let totals = query_as(
            "SELECT COUNT(*), COALESCE(SUM(times > 1), 0)
             FROM (SELECT COUNT(*) AS times FROM charges GROUP BY charge)",
        );
        totals.fetch_one(&self.0).await
    }

    pub(crate) async fn close(&self) {
        self.0.close().await;
    }
}

/// Opens a database that several processes write, and creates its tables.
pub(super) async fn open_file(file: &Path, tables: &[&'static str]) -> sqlx::Result<SqlitePool> {
    let options = SqliteConnectOptions::new()
        .filename(file)
        .create_if_missing(true)
        .journal_mode(SqliteJournalMode::Wal)
        // The machine does not lose power during a test.
        .synchronous(SqliteSynchronous::Off)
        .busy_timeout(Duration::from_secs(30));
    let pool = SqlitePoolOptions::new().max_connections(1).connect_with(options).await?;
    for table in tables {
        query(*table).execute(&pool).await?;
    }
    Ok(pool)
}
