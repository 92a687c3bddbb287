//! The hand-written store with which `IdempotencyLayer` and `Once` are compared.

use bb8_redis::redis::aio::MultiplexedConnection;
use bb8_redis::redis::{AsyncConnectionConfig, Client, cmd};
use sqlx::PgPool;
use sqlx::postgres::PgPoolOptions;

use crate::Result;
use crate::contender::without_nagle;

/// The simplest store that handles a key only once. It has no lock, no fingerprint, and no
/// recovery.
#[derive(Clone)]
pub(crate) enum Claims {
    Redis(MultiplexedConnection),
    Postgres(PgPool),
}

impl Claims {
    pub(crate) async fn in_redis(url: &str) -> Result<Self> {
        let client = Client::open(without_nagle(url)?)?;
        // On a busy machine, large values can take longer than the default timeout.
        let config = AsyncConnectionConfig::new().set_response_timeout(None);
        Ok(Self::Redis(client.get_multiplexed_async_connection_with_config(&config).await?))
    }

    pub(crate) async fn in_postgres(url: &str) -> Result<Self> {
        let pool = PgPoolOptions::new().test_before_acquire(false).connect(url).await?;
        let create = sqlx::query("CREATE TABLE claims (key TEXT PRIMARY KEY, body BYTEA)");
        create.execute(&pool).await?;
        Ok(Self::Postgres(pool))
    }

    /// Returns the stored body if the key was claimed before.
    pub(crate) async fn claim(&mut self, key: &str) -> Result<Option<Vec<u8>>> {
        Ok(match self {
            Self::Redis(redis) => {
                cmd("SET").arg(&[key, "", "NX", "GET", "EX", "86400"]).query_async(redis).await?
            }
            Self::Postgres(pool) => {
                let claim = "WITH claim AS (INSERT INTO claims VALUES ($1, '') ON CONFLICT DO NOTHING) \
                             SELECT body FROM claims WHERE key = $1";
                sqlx::query_scalar(claim).bind(key).fetch_optional(&*pool).await?
            }
        })
    }

    pub(crate) async fn save(&mut self, key: &str, body: &[u8]) -> Result<()> {
        match self {
            Self::Redis(redis) => cmd("SET").arg((key, body, "KEEPTTL")).exec_async(redis).await?,
            Self::Postgres(pool) => {
                let save = sqlx::query("UPDATE claims SET body = $2 WHERE key = $1");
                save.bind(key).bind(body).execute(&*pool).await?;
            }
        }
        Ok(())
    }

    /// Deletes the claims, and the records that the other contenders have in the same database.
    pub(crate) async fn delete_all_records(&mut self) -> Result<()> {
        match self {
            Self::Redis(redis) => cmd("FLUSHDB").exec_async(redis).await?,
            Self::Postgres(pool) => {
                sqlx::query("TRUNCATE claims, idempotency_records").execute(&*pool).await?;
            }
        }
        Ok(())
    }
}
