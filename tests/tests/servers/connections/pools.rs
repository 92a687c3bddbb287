//! Locks on connections that the pool of the application makes. `REDLOCK_TEST_POOL=1` runs other
//! suites on them.

use std::future::IntoFuture;
use std::time::Duration;

use bb8_redis::RedisConnectionManager;
use bb8_redis::bb8::Pool;
use futures_util::future::{join_all, try_join_all};
use redis::{Value, cmd};
use redlock_core::config::{ConfigBuilder, Server};
use redlock_core::{Config, Guard, Redlock};
use redlock_tests::{Fleet, HANG, Optional, RedisServer, eventually, needs, provision};

async fn pool(url: &str) -> Pool<RedisConnectionManager> {
    let manager = RedisConnectionManager::new(url).unwrap();
    Pool::builder().max_size(1).build(manager).await.unwrap()
}

fn on_pool(pool: Pool<RedisConnectionManager>) -> Redlock {
    Redlock::new(Config::servers([pool]).key_prefix("").build().unwrap())
}

#[tokio::test]
async fn locks_over_a_pool_and_over_an_address_exclude_each_other() {
    let server = RedisServer::start().await;
    let over_pool = on_pool(pool(&server.url()).await);
    provision(&over_pool).await;
    let over_address =
        Redlock::new(Config::servers([&*server.url()]).key_prefix("").build().unwrap());
    provision(&over_address).await;

    for (first, second) in [(&over_pool, &over_address), (&over_address, &over_pool)] {
        let held = first.lock("order").await.unwrap();
        let token = held.fencing_token();
        assert!(second.try_lock("order").await.unwrap_err().is_contended());

        held.release().await;
        let next = second.lock("order").await.unwrap();
        assert!(next.fencing_token() > token);
        next.release().await;
    }
}

#[tokio::test]
async fn pools_and_addresses_can_be_servers_of_one_group() {
    let fleet = Fleet::start(3).await;
    let urls = fleet.urls();
    let mut servers = Vec::new();
    for url in &urls[..2] {
        servers.push(Server::from(&**url).pool(pool(url).await));
    }
    servers.push(Server::from(&*urls[2]));
    let redlock = |config: ConfigBuilder| {
        Redlock::new(config.server_deadline(Duration::from_secs(2)).build().unwrap())
    };
    let mixed = redlock(Config::servers(servers).key_prefix(""));
    provision(&mixed).await;
    let others = redlock(Config::servers(urls.iter().map(|url| &**url)).key_prefix(""));
    provision(&others).await;

    let held = mixed.lock("order").await.unwrap();
    assert!(others.try_lock("order").await.unwrap_err().is_contended());

    fleet.kill(2);
    assert!(held.extend(Duration::from_secs(10)).await.is_ok());
}

#[tokio::test]
async fn a_lock_takes_no_connection_out_of_the_pool() {
    let server = RedisServer::start().await;
    let pool = pool(&server.url()).await;
    let redlock = on_pool(pool.clone());
    let only = pool.get().await.unwrap();
    provision(&redlock).await;

    let held = redlock.lock("order").await.unwrap();
    drop(only);

    assert!(pool.get().await.is_ok());
    held.release().await;
}

/// Each refusal fills the `ACL LOG` of the server.
#[tokio::test]
async fn many_releases_use_only_the_rights_of_the_pools_user() {
    needs(Optional::Redis7); // Redis 6.2 names no subcommands
    const KEYS: usize = 40;
    let users = include_str!("../../../../deploy/docker/users.acl");
    let server = RedisServer::options().acl_file(users).start().await;
    let url = format!("redis://locker:change-me@127.0.0.1:{}/", server.port());
    let server_pool = Server::from(pool(&url).await);
    let redlock =
        Redlock::new(Config::servers([server_pool]).key_prefix("locks:").build().unwrap());
    provision(&redlock).await;

    server.run(&["ACL", "LOG", "RESET"]).await;
    server.run(&["CLIENT", "KILL", "USER", "locker"]).await;
    eventually(HANG, "a lock on a new connection", async || redlock.try_lock("order").await)
        .await
        .release()
        .await;
    let locks = (0..KEYS).map(|key| redlock.lock(format!("order:{key}")).into_future());
    let guards = try_join_all(locks).await.unwrap();
    join_all(guards.into_iter().map(Guard::release)).await;
    let mut redis = server.connection().await;
    let mut refused: Vec<Value> = cmd("ACL").arg("LOG").query_async(&mut redis).await.unwrap();
    // The `redis` crate sends this on each new connection.
    refused.retain(|entry| !format!("{entry:?}").contains("client|setinfo"));

    assert_eq!(refused, []);
}

#[tokio::test]
async fn several_pools_need_addresses() {
    let server = RedisServer::start().await;
    let pools = [pool(&server.url()).await, pool(&server.url()).await, pool(&server.url()).await];
    let error = Config::servers(pools).build().unwrap_err().to_string();
    assert!(error.contains("Server::new(\"redis-1\").pool(pool)"), "{error}");
}

#[tokio::test]
async fn permits_health_and_closing_work_over_a_pool() {
    let server = RedisServer::start().await;
    let redlock = on_pool(pool(&server.url()).await);
    provision(&redlock).await;
    let permit = || redlock.try_lock("api").permits(2);
    let held = [permit().await.unwrap(), permit().await.unwrap()];

    assert!(permit().await.unwrap_err().is_contended());
    assert!(redlock.health().await.unwrap()[0].has_majority());
    drop(held);
    assert_eq!(redlock.shutdown(HANG).await.unreleased, 0);
    assert_eq!(server.keys().await, Vec::<String>::new());
}
