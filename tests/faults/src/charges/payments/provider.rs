//! The payment provider. It remembers the idempotency keys of most orders for a while, and its
//! search lags behind its charges.

use std::collections::HashMap;
use std::path::Path;

use sqlx::{SqlitePool, query, query_as, query_scalar};
use tower_redlock::records::SqlRecords;

use super::{LAG, Order, has_key, unix_millis};
use crate::charges::ledger::open_file;

const TABLES: [&str; 2] = [
    "CREATE TABLE IF NOT EXISTS decisions (key TEXT UNIQUE, reference TEXT NOT NULL,
     order_number INTEGER NOT NULL, is_paid INTEGER NOT NULL, found_from INTEGER NOT NULL)",
    "CREATE INDEX IF NOT EXISTS decisions_by_reference ON decisions (reference)",
];

/// Without a key, a charge is refused if it arrives after the time at which the search has to find
/// it, as the lag of a provider promises. A suspended service could otherwise charge at any time.
const CHARGE_WITHOUT_KEY: &str = "INSERT INTO decisions SELECT NULL, ?1, ?2, ?3, ?4
     WHERE (julianday('now') - julianday('1970-01-01')) * 86400000 < ?4";

const CHARGE_WITH_KEY: &str = "INSERT OR IGNORE INTO decisions VALUES (?1, ?1, ?2, ?3, ?4)";

/// A final answer of the provider.
#[derive(Clone, Copy, Debug)]
pub(super) enum Decision {
    Paid,
    Declined,
}

impl Decision {
    fn of(is_paid: bool) -> Self {
        if is_paid { Self::Paid } else { Self::Declined }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Provider(SqlitePool);

impl Provider {
    /// Opens the provider in the folder of a run. All services share it.
    pub(crate) async fn open(folder: &Path) -> sqlx::Result<Self> {
        let provider = Self(open_file(&folder.join("payments.db"), &TABLES).await?);
        provider.records().create_table().await?;
        Ok(provider)
    }

    /// The idempotency records of the services, which are in the same file.
    pub(super) fn records(&self) -> SqlRecords {
        SqlRecords::from_pool(self.0.clone())
    }

    /// Charges the card, unless `reference` is remembered as a key. The card of every fifth order
    /// is declined. Returns `None` if the provider has refused a late charge.
    pub(super) async fn charge(
        &self,
        reference: &str,
        order: Order,
        sent_at: i64,
    ) -> sqlx::Result<Option<Decision>> {
        let is_paid = !order.is_multiple_of(5);
        let found_from = sent_at + LAG.as_millis() as i64;
        let insert = query(if has_key(order) { CHARGE_WITH_KEY } else { CHARGE_WITHOUT_KEY });
        let insert = insert.bind(reference).bind(order).bind(is_paid).bind(found_from);
        let is_inserted = insert.execute(&self.0).await?.rows_affected() == 1;
        Ok((is_inserted || has_key(order)).then_some(Decision::of(is_paid)))
    }

    pub(super) async fn find(&self, reference: &str) -> sqlx::Result<Option<Decision>> {
        let search =
            query_scalar("SELECT is_paid FROM decisions WHERE reference = ? AND found_from <= ?");
        let found = search.bind(reference).bind(unix_millis()).fetch_optional(&self.0).await?;
        Ok(found.map(Decision::of))
    }

    /// Forgets all keys, and lets the search find all charges.
    pub(super) async fn pass_a_day(&self) -> sqlx::Result<()> {
        query("UPDATE decisions SET key = NULL, found_from = 0").execute(&self.0).await.map(drop)
    }

    /// How often each order was paid, if it was.
    pub(super) async fn paid(&self) -> sqlx::Result<HashMap<Order, u32>> {
        let paid =
            query_as("SELECT order_number, COUNT(*) FROM decisions WHERE is_paid GROUP BY 1");
        Ok(paid.fetch_all(&self.0).await?.into_iter().collect())
    }

    pub(crate) async fn close(&self) {
        self.0.close().await;
    }
}
