//! Fenced writes to data in Redis.

use redis::aio::MultiplexedConnection;
use redis::{AsyncCommands, RedisResult, Script};
use redlock_core::FencingToken;
use redlock_core::fencing::FENCED_HSET;
use redlock_tests::{Fleet, LONG_TTL, RedisServer};

use super::provisioned;

async fn write(
    store: &mut MultiplexedConnection,
    token: impl ToString,
    fields: &[(&str, &str)],
) -> RedisResult<bool> {
    let script = Script::new(FENCED_HSET);
    let mut write = script.key("balance");
    write.arg(token.to_string());
    for (field, value) in fields {
        write.arg(*field).arg(*value);
    }
    write.invoke_async(store).await
}

async fn read(store: &mut MultiplexedConnection, field: &str) -> Option<String> {
    store.hget("balance", field).await.unwrap()
}

#[tokio::test]
async fn a_fenced_write_to_redis_is_refused_after_the_lock_was_lost() {
    let fleet = Fleet::start(3).await;
    let server = RedisServer::start().await;
    let redlock = provisioned(&fleet, LONG_TTL).await;
    let mut store = server.connection().await;

    let earlier = redlock.lock("balance").await.unwrap();
    let stale = earlier.fencing_token().unwrap();
    assert!(write(&mut store, stale, &[("cents", "100"), ("by", "earlier")]).await.unwrap());
    // The holder is suspended here, and its lock expires.
    redlock.unlock("balance", &earlier.into_token()).await.unwrap();

    let later = redlock.lock("balance").await.unwrap().fencing_token().unwrap();
    for cents in ["90", "80"] {
        let written = write(&mut store, later, &[("cents", cents)]).await.unwrap();
        assert!(written, "one lock may write twice");
    }
    assert!(!write(&mut store, stale, &[("cents", "70"), ("by", "stale")]).await.unwrap());
    assert_eq!(read(&mut store, "cents").await.as_deref(), Some("80"));
    assert_eq!(read(&mut store, "by").await.as_deref(), Some("earlier"));
    assert_eq!(read(&mut store, "fence").await, Some(later.to_string()));

    // Without the check the write succeeds.
    let unfenced: RedisResult<()> = store.hset("balance", "cents", "70").await;
    unfenced.unwrap();
    assert_eq!(read(&mut store, "cents").await.as_deref(), Some("70"));
}

#[tokio::test]
async fn fenced_writes_compare_tokens_as_numbers_up_to_the_largest_token() {
    let server = RedisServer::start().await;
    let mut store = server.connection().await;
    const LARGEST: u64 = (1 << 53) - 1;
    let mut allowed = async |token: u64| {
        write(&mut store, FencingToken::new(token), &[("cents", "1")]).await.unwrap()
    };

    for token in [0, 9, 10, LARGEST - 1, LARGEST] {
        assert!(allowed(token).await, "{token}");
    }
    for token in [LARGEST - 1, 99, 9] {
        assert!(!allowed(token).await, "{token}");
    }
}

#[tokio::test]
async fn a_fenced_write_with_an_invalid_token_or_to_another_type_writes_nothing() {
    let server = RedisServer::start().await;
    let mut store = server.connection().await;

    for token in ["", "nan", "inf", "-1", "1e9", "0x10"] {
        let error = write(&mut store, token, &[("cents", "1")]).await.unwrap_err().to_string();
        assert!(error.contains("the fencing token is not a number"), "{token}: {error}");
    }
    assert!(server.keys().await.is_empty());

    let set: RedisResult<()> = store.set("balance", "a string").await;
    set.unwrap();
    let error = write(&mut store, 1, &[("cents", "1")]).await.unwrap_err();
    // Redis 6.2 reports it in the text of a general error.
    assert!(error.to_string().contains("WRONGTYPE"), "{error}");
}
