//! Calls the stores as an application does. `.ci/build-boundaries` checks what is compiled into this
//! crate.

use std::error::Error;
use std::hint::black_box;

use http::{HeaderMap, Response, StatusCode};
use http_body_util::Full;
use sqlx::PgConnection;
use tower_redlock::idempotency::PendingRecord;
use tower_redlock::records::{
    Attempt, Existing, Fingerprint, Persistence, Record, RecordStore, RedisRecords, SqlRecords,
};

type BoxError = Box<dyn Error + Send + Sync>;

async fn call_all(store: impl RecordStore) -> Result<(), BoxError> {
    let id = "0".repeat(64).parse()?;
    let fingerprint = Fingerprint::from_bytes([0; 32]);
    let attempt = Attempt::new(fingerprint, 0, 0);
    let record = Record::new(fingerprint, StatusCode::OK, HeaderMap::new(), None, 0);
    store.peek(&id).await?;
    store.find(&id).await?;
    store.begin(&id, attempt, Existing::Keep, None).await?;
    store.find_or_begin(&id, attempt, None).await?;
    store.save(&id, record, None).await?;
    store.abort(&id, None).await?;
    store.unfinished(1).await?;
    Ok(())
}

async fn save_in((record, mut connection): (PendingRecord, PgConnection)) -> Result<(), BoxError> {
    record.save_in(&mut connection, Response::new(Full::default())).await?;
    Ok(())
}

/// Applications may rely on these traits, which a boxed future has only if its type names them.
fn send_and_sync<F: Send + Sync>(future: F) -> F {
    future
}

fn main() -> Result<(), BoxError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        // Only a layer creates a `PendingRecord`, and this call merely has to be compiled.
        if let Some(arguments) = black_box(None) {
            save_in(arguments).await?;
        }
        let sql = SqlRecords::connect(&std::env::var("DATABASE_URL")?).await?;
        sql.create_table().await?;
        call_all(sql).await?;
        let redis = send_and_sync(RedisRecords::connect(
            &std::env::var("REDIS_URL")?,
            Persistence::Required,
        ))
        .await?;
        send_and_sync(redis.delete_expired()).await?;
        call_all(redis).await
    })
}
