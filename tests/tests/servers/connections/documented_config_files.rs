//! Servers start with the files in `deploy/redis`, and locks work on them.

use std::time::Duration;

use redlock_core::config::Server;
use redlock_core::locks::Released;
use redlock_core::status::Provisioned;
use redlock_core::{Config, Redlock};
use redlock_tests::{Fleet, RedisServer, provision};

const REDIS_CONF: &str = include_str!("../../../../deploy/redis/redis.conf");
const TLS_CONF: &str = include_str!("../../../../deploy/redis/tls.conf");
const USERS: &str = include_str!("../../../../deploy/docker/users.acl");
const GUIDE: &str = include_str!("../../../../docs/operate/security.md");

fn as_locker(url: String) -> Server {
    Server::from(url).username("locker").auth("change-me")
}

async fn takes_locks(servers: Vec<Server>) {
    let config = Config::servers(servers)
        .key_prefix("locks:")
        .server_deadline(Duration::from_secs(2))
        .build()
        .unwrap();
    let redlock = Redlock::new(config);
    assert_eq!(provision(&redlock).await, Provisioned::New);
    let guard = redlock.lock("order:42").await.unwrap();
    assert!(guard.fencing_token().is_some());
    assert_eq!(guard.release().await, Released::Released);
}

#[tokio::test]
async fn locks_work_on_servers_with_the_documented_configuration() {
    let options = RedisServer::options().config_file(REDIS_CONF).acl_file(USERS);
    let fleet = Fleet::start_with(3, options).await;
    takes_locks(fleet.iter().map(|server| as_locker(server.url())).collect()).await;
}

#[tokio::test]
async fn locks_work_over_tls_on_servers_with_the_documented_configuration() {
    let options = RedisServer::options().tls_only().config_file(REDIS_CONF);
    let options = options.config_file(TLS_CONF).acl_file(USERS);
    let fleet = Fleet::start_with(3, options).await;
    let trusting = |server: &RedisServer| as_locker(server.tls_url()).tls_ca(server.ca_pem());
    takes_locks(fleet.iter().map(trusting).collect()).await;
}

#[test]
fn the_user_in_the_acl_file_has_the_documented_rights() {
    let rights = |text: &str| {
        let user = text.lines().find_map(|line| line.strip_prefix("user locker on "));
        let (_password, rights) = user.unwrap().split_once(' ').unwrap();
        rights.to_owned()
    };
    let records = " +hget +hgetall +zrange +zrangebyscore +zrem";
    let tool = " +scan +getrange +zcard";
    assert_eq!(rights(USERS), rights(GUIDE) + records + tool);
}
