//! Locks on the Redis pool of an application, with the versions of `redis` and `bb8-redis` that it
//! chooses.

use bb8_redis::RedisConnectionManager;
use bb8_redis::bb8::Pool;
use redlock_core::config::{Safety, Server};
use redlock_core::{Config, Redlock};
use redlock_outside::{Redis, block_on};
use tower_redlock::{RedlockLayer, key};

#[test]
fn an_application_locks_on_its_pool() {
    let redis = Redis::start();
    block_on(async {
        let manager = RedisConnectionManager::new(redis.url()).unwrap();
        let pool = Pool::builder().build(manager).await.unwrap();
        let config = Config::servers([Server::from(pool)])
            .key_prefix("")
            .safety(Safety::Plain)
            .build()
            .unwrap();
        let redlock = Redlock::new(config);
        let _layer = RedlockLayer::new(redlock.clone(), key::path());
        let guard = redlock.lock("order").await.unwrap();
        assert!(redlock.try_lock("order").await.unwrap_err().is_contended());
        guard.release().await;
    });
}
