//! The same transports for connections that the pool of an application makes.

use std::fs::read;
use std::time::Duration;

use bb8_redis::RedisConnectionManager;
use bb8_redis::bb8::Pool;
use redis::{Client, ClientTlsConfig, IntoConnectionInfo, TlsCertificates};
use redlock_core::config::Server;
use redlock_core::locks::Released;
use redlock_core::{Config, Redlock};
use redlock_tests::{Certificates, Fleet, Proxy, RedisServer, provision};

use super::{
    ENCODED, asks_for_certificates, is_refused, keyspace, redlock, redlock_with,
    servers_with_acl_user, works,
};

/// A server with a pool, and a host name that does not resolve.
fn pooled(server: &RedisServer, settings: impl IntoConnectionInfo) -> Server {
    let manager = RedisConnectionManager::new(settings).unwrap();
    Server::new("pool.invalid").port(server.port()).pool(Pool::builder().build_unchecked(manager))
}

/// The same with TLS. The pool trusts the authority of `trusted`.
fn over_tls(server: &RedisServer, trusted: &Certificates, client: Option<&Certificates>) -> Server {
    let client_tls = client.map(|client| ClientTlsConfig {
        client_cert: read(client.cert_path()).unwrap(),
        client_key: read(client.key_path()).unwrap(),
    });
    let certificates = TlsCertificates { client_tls, root_cert: Some(trusted.ca_pem().into()) };
    let client = Client::build_with_tls(server.tls_url(), certificates).unwrap();
    pooled(server, client.get_connection_info().clone())
}

/// Checks that locks work in the plain mode, and have fencing tokens in the default one.
async fn both_modes_work(fleet: &Fleet, server: impl Fn(&RedisServer) -> Server) {
    works(&redlock(fleet.iter().map(&server)), fleet).await;
    let config = Config::servers(fleet.iter().map(server))
        .key_prefix("")
        .server_deadline(Duration::from_secs(2));
    let redlock = Redlock::new(config.build().unwrap());
    provision(&redlock).await;
    let guard = redlock.lock("order").await.unwrap();
    assert!(guard.fencing_token().is_some());
    assert_eq!(guard.release().await, Released::Released);
}

#[tokio::test]
async fn locks_work_over_tls_with_the_authority_of_the_pool() {
    let fleet = Fleet::start_with(3, RedisServer::options().password("s3cret").tls_only()).await;
    both_modes_work(&fleet, |server| over_tls(server, server.certificates(), None)).await;
    let dir = tempfile::tempdir().unwrap();
    let other = Certificates::create_in(dir.path()).unwrap();
    is_refused(over_tls(&fleet[0], &other, None), &["the pool", "certificate"]).await;
}

#[tokio::test]
async fn locks_use_the_client_certificate_of_the_pool() {
    let fleet = Fleet::start_with(3, asks_for_certificates()).await;
    let without = over_tls(&fleet[0], fleet[0].certificates(), None);
    is_refused(without, &["the pool"]).await;
    both_modes_work(&fleet, |server| {
        over_tls(server, server.certificates(), Some(server.certificates()))
    })
    .await;
}

#[tokio::test]
async fn locks_use_the_unix_socket_of_the_pool() {
    let fleet = Fleet::start_with(3, RedisServer::options().password("s3cret").unix_socket()).await;
    both_modes_work(&fleet, |server| pooled(server, server.unix_url())).await;
    let dir = tempfile::tempdir().unwrap();
    let missing = format!("redis+unix://{}/no-such.sock", dir.path().display());
    is_refused(pooled(&fleet[0], missing), &["the pool", "No such file"]).await;
}

#[tokio::test]
async fn locks_use_the_acl_user_of_the_pool_with_either_protocol() {
    for protocol in ["resp2", "resp3"] {
        let fleet = servers_with_acl_user().await;
        let with_login = |server: &RedisServer, login: &str| {
            let port = server.port();
            pooled(server, format!("redis://{login}127.0.0.1:{port}?protocol={protocol}"))
        };
        both_modes_work(&fleet, |server| with_login(server, &format!("{ENCODED}@"))).await;
        is_refused(with_login(&fleet[0], "lock%2Fer%40home:s3cret@"), &["the pool", "WRONGPASS"])
            .await;
        is_refused(with_login(&fleet[0], ""), &["NOAUTH", "the pool"]).await;
    }
}

#[tokio::test]
async fn locks_work_on_a_pool_with_another_database_than_0() {
    let server = RedisServer::start().await;
    let in_database = |number| {
        pooled(&server, format!("redis://127.0.0.1:{}/{number}", server.port())).database(number)
    };
    let redlock = redlock([in_database(5)]);

    let guard = redlock.lock("order").await.unwrap();

    assert_eq!(keyspace(&server).await, ["db5:keys=1"]);
    assert_eq!(guard.release().await, Released::Released);
    is_refused(in_database(16), &["the pool", "database"]).await;
}

/// The connections of the pool would give up a command after 500 ms.
#[tokio::test]
async fn the_deadline_for_replies_is_that_of_the_lock_and_not_that_of_the_pool() {
    let fleet = Fleet::start(1).await;
    let proxy = Proxy::in_front_of(&fleet[0]).await;
    let redlock = redlock_with(Duration::from_secs(5), [pooled(&fleet[0], proxy.url())]);
    works(&redlock, &fleet).await;
    proxy.delay_replies(Duration::from_millis(700));
    works(&redlock, &fleet).await;
}
