//! Connections by TLS, Unix socket, ACL user and database.

mod pools;
mod sessions;

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use parking_lot::Mutex;
use redlock_core::config::{Safety, Server};
use redlock_core::internals::resolve_by;
use redlock_core::locks::Released;
use redlock_core::{Config, ErrorKind, Redlock};
use redlock_tests::{
    Certificates, Fleet, HANG, LONG_TTL, Proxy, RedisServer, Sentinels, ServerOptions, all_answer,
    eventually, provision,
};

fn redlock(servers: impl IntoIterator<Item: Into<Server>>) -> Redlock {
    redlock_with(Duration::from_secs(2), servers)
}

fn redlock_with(
    server_deadline: Duration,
    servers: impl IntoIterator<Item: Into<Server>>,
) -> Redlock {
    let config = Config::servers(servers)
        .key_prefix("")
        .safety(Safety::Plain)
        .ttl(LONG_TTL)
        .server_deadline(server_deadline)
        .reconnection_interval(Duration::from_millis(5), Duration::from_millis(20));
    Redlock::new(config.build().unwrap())
}

/// Checks that a lock can be acquired on all servers, extended and released.
async fn works(redlock: &Redlock, fleet: &Fleet) {
    all_answer(redlock).await;
    let guard = redlock.lock("order").await.unwrap();
    eventually(HANG, "every vote", async || fleet.total_keys().await == fleet.len()).await;
    guard.extend(2 * LONG_TTL).await.unwrap();
    assert!(redlock.inspect("order").await.unwrap().held);
    assert_eq!(guard.release().await, Released::Released);
    fleet.eventually_empty(HANG).await;
}

/// Checks that no lock is possible, and that the error contains all of `words`.
async fn is_refused(server: Server, words: &[&str]) {
    cannot_lock(&redlock([server]), words).await;
}

async fn cannot_lock(redlock: &Redlock, words: &[&str]) {
    eventually(HANG, &format!("the reason {words:?}"), async || {
        let error = redlock.try_lock("order").await.expect_err("it is refused");
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        let shown = error.to_string();
        assert!(!shown.contains("s3cret"), "{shown}");
        if words.iter().all(|word| shown.contains(word)) { Ok(()) } else { Err(shown) }
    })
    .await;
}

/// Checks that the same process can lock after a file was changed.
async fn can_lock(redlock: &Redlock) {
    all_answer(redlock).await;
    redlock.lock("order").renew(false).wait(HANG).await.unwrap().release().await;
}

/// A connection takes several round trips, and may take as long as `server_deadline`.
#[tokio::test]
async fn locks_work_on_servers_that_need_more_than_a_second_for_a_new_connection() {
    let fleet = Fleet::start(1).await;
    let proxy = Proxy::in_front_of(&fleet[0]).await;
    proxy.delay_replies(Duration::from_millis(400));
    works(&redlock_with(Duration::from_secs(5), [proxy.url()]), &fleet).await;
}

/// The default deadline would be over before the first answer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_work_with_default_settings_on_servers_that_are_80_ms_away() {
    let fleet = Fleet::start(3).await;
    let mut urls = Vec::new();
    let mut proxies = Vec::new();
    for server in &fleet {
        let proxy = Proxy::in_front_of(server).await;
        proxy.delay_replies(Duration::from_millis(80));
        urls.push(proxy.url());
        proxies.push(proxy);
    }

    for safety in [Safety::Plain, Safety::Guarded] {
        let redlock = Redlock::new(
            Config::servers(urls.clone()).key_prefix("").safety(safety).build().unwrap(),
        );
        provision(&redlock).await;
        eventually(HANG, "10 locks in a row", async || {
            for _ in 0..10 {
                redlock.try_lock("order").await?.release().await;
            }
            Ok::<_, redlock_core::LockError>(())
        })
        .await;
    }
}

/// Answers lookups of a name only after the returned sender was dropped. Counts them.
fn slow_resolver(host: &str) -> (Sender<()>, Arc<AtomicUsize>) {
    let (ends_on_drop, end) = channel::<()>();
    let end = Mutex::new(end);
    let lookups = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&lookups);
    resolve_by(host, move || {
        count.fetch_add(1, Ordering::SeqCst);
        let _dropped = end.lock().recv();
        Ok(vec![Ipv4Addr::LOCALHOST.into()])
    });
    (ends_on_drop, lookups)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lookup_that_takes_longer_than_a_connection_may_goes_on_and_its_result_is_used() {
    let server = RedisServer::start().await;
    let (resolver, lookups) = slow_resolver("slow.test");
    let config = Config::servers([format!("redis://slow.test:{}", server.port())]).key_prefix("");
    let redlock = Redlock::new(config.safety(Safety::Plain).build().unwrap());

    // Two errors are further apart than the deadline of a connection.
    for _ in 0..2 {
        cannot_lock(&redlock, &["the resolver of this machine has not answered"]).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }

    assert_eq!(lookups.load(Ordering::SeqCst), 1);
    drop(resolver);
    can_lock(&redlock).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_slow_lookups_of_sentinels_go_on_and_their_results_are_used() {
    let sentinels = Sentinels::start().await;
    let (resolver, lookups) = slow_resolver("sentinel.test");
    let url = sentinels.url().replace("127.0.0.1", "sentinel.test");
    let redlock = redlock([url]);

    for _ in 0..2 {
        cannot_lock(&redlock, &["the resolver of this machine has not answered"]).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }

    assert_eq!(lookups.load(Ordering::SeqCst), 1, "the Sentinels have one host");
    drop(resolver);
    can_lock(&redlock).await;
}

#[tokio::test]
async fn locks_work_over_tls_with_a_configured_authority() {
    let fleet = Fleet::start_with(3, RedisServer::options().password("s3cret").tls_only()).await;
    let by_url = fleet.iter().map(|server| Server::from(server.tls_url()).tls_ca(server.ca_pem()));
    works(&redlock(by_url), &fleet).await;
    let by_name = fleet.iter().map(|server| {
        Server::new("localhost").port(server.port()).auth("s3cret").tls_ca(server.ca_pem())
    });
    works(&redlock(by_name), &fleet).await;
}

#[tokio::test]
async fn a_certificate_of_an_unknown_authority_is_refused() {
    let server = RedisServer::options().password("s3cret").tls_only().start().await;
    let dir = tempfile::tempdir().unwrap();
    let other = Certificates::create_in(dir.path()).unwrap();
    let wrong = Server::from(server.tls_url()).tls_ca(other.ca_pem());
    is_refused(wrong, &["unknown authority", "tls_ca_file"]).await;
    // The authorities of the system do not know the certificate either.
    is_refused(Server::from(server.tls_url()), &["unknown authority"]).await;
}

#[tokio::test]
async fn a_certificate_for_another_host_is_refused() {
    let both = RedisServer::options().tls_only().config("bind", "127.0.0.1 127.0.0.2");
    let server = both.start().await;
    let wrong = Server::new("127.0.0.2").port(server.port()).tls_ca(server.ca_pem());
    is_refused(wrong, &["another name", "not valid for name"]).await;
    let right = Server::new("127.0.0.1").port(server.port()).tls_ca(server.ca_pem());
    redlock([right]).lock("order").await.unwrap().release().await;
}

#[tokio::test]
async fn a_connection_fails_if_only_one_side_uses_tls() {
    let server = RedisServer::options().tls_and_plain().start().await;
    let tls_port = server.tls_url().rsplit(':').next().unwrap().trim_end_matches('/').to_owned();
    let tls_to_plain = Server::new("127.0.0.1").port(server.port()).tls_ca(server.ca_pem());

    is_refused(tls_to_plain, &["127.0.0.1", "refused: "]).await;

    let plain_to_tls = Server::new("127.0.0.1").port(tls_port.parse().unwrap());
    is_refused(plain_to_tls, &["127.0.0.1", "use rediss://"]).await;
    assert!(server.keys().await.is_empty());
}

/// A server that accepts only clients with a certificate of its own authority.
fn asks_for_certificates() -> ServerOptions {
    RedisServer::options().tls_and_plain().config("tls-auth-clients", "yes")
}

/// The URL with the authority and a client certificate.
fn with_certificate(server: &RedisServer, client: &Certificates) -> String {
    let path = |path: &Path| path.to_str().unwrap().to_owned();
    let ca = path(server.ca_path());
    let cert = path(client.cert_path());
    let key = path(client.key_path());
    format!("{}?ca={ca}&cert={cert}&key={key}", server.tls_url())
}

#[tokio::test]
async fn locks_work_on_servers_that_ask_for_a_client_certificate() {
    let fleet = Fleet::start_with(3, asks_for_certificates()).await;
    let urls = fleet.iter().map(|server| with_certificate(server, server.certificates()));
    works(&redlock(urls), &fleet).await;
    let without = Server::from(fleet[0].tls_url()).tls_ca_file(fleet[0].ca_path());
    is_refused(without, &["asks for a client certificate", "tls_cert_file"]).await;
}

#[tokio::test]
async fn a_renewed_client_certificate_works_without_a_restart() {
    let server = asks_for_certificates().start().await;
    let dir = tempfile::tempdir().unwrap();
    let client = Certificates::create_in(dir.path()).unwrap();
    let redlock = redlock([with_certificate(&server, &client)]);

    let wrong = with_certificate(&server, &client);
    is_refused(Server::from(wrong), &["does not accept the client certificate", "cert in a URL"])
        .await;

    let signed = server.certificates();
    std::fs::copy(signed.cert_path(), client.cert_path()).unwrap();
    std::fs::copy(signed.key_path(), client.key_path()).unwrap();
    can_lock(&redlock).await;
}

#[tokio::test]
async fn a_changed_authority_file_works_without_a_restart() {
    let server = RedisServer::options().tls_only().start().await;
    let dir = tempfile::tempdir().unwrap();
    let old = Certificates::create_in(dir.path()).unwrap();
    let redlock = redlock([Server::from(server.tls_url()).tls_ca_file(old.ca_path())]);

    cannot_lock(&redlock, &["unknown authority"]).await;
    std::fs::copy(server.ca_path(), old.ca_path()).unwrap();
    can_lock(&redlock).await;
}

#[tokio::test]
async fn a_changed_password_file_works_without_a_restart() {
    let server = RedisServer::options().password("s3cret-new").start().await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("password");
    std::fs::write(&path, "s3cret-old\n").unwrap();
    let url = format!("redis://127.0.0.1:{}?password_file={}", server.port(), path.display());
    let redlock = redlock([url]);

    cannot_lock(&redlock, &["authentication failed", path.to_str().unwrap()]).await;
    std::fs::remove_file(&path).unwrap();
    cannot_lock(&redlock, &["can't be read", path.to_str().unwrap()]).await;
    std::fs::write(&path, "s3cret-new\n").unwrap();
    can_lock(&redlock).await;
}

#[test]
fn an_invalid_certificate_is_refused_by_the_configuration() {
    let server = Server::new("localhost").tls_ca("s3cret, not a certificate");
    let error = Config::servers([server]).build().unwrap_err();
    assert_eq!(error.field(), "servers[0]");
    let shown = error.to_string();
    assert!(shown.contains("-----BEGIN CERTIFICATE-----") && !shown.contains("s3cret"), "{shown}");
}

#[tokio::test]
async fn locks_work_over_unix_sockets() {
    let fleet = Fleet::start_with(3, RedisServer::options().password("s3cret").unix_socket()).await;
    works(&redlock(fleet.iter().map(RedisServer::unix_url)), &fleet).await;
    let by_path = fleet.iter().map(|server| Server::unix(server.unix_path()).auth("s3cret"));
    works(&redlock(by_path), &fleet).await;
}

#[tokio::test]
async fn the_error_for_a_missing_unix_socket_names_its_path() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("no-such.sock");
    is_refused(Server::unix(&path), &["no-such.sock", "No such file"]).await;
}

/// A user and a password with all characters that have a meaning in a URL.
const USER: &str = "lock/er@home";
const PASSWORD: &str = "p@ss:w/o?r#d%20s3cret";
const ENCODED: &str = "lock%2Fer%40home:p%40ss%3Aw%2Fo%3Fr%23d%2520s3cret";

/// Servers whose only user is [`USER`].
async fn servers_with_acl_user() -> Fleet {
    let fleet = Fleet::start(3).await;
    for server in &fleet {
        let mut connection = server.connection().await;
        let mut user = redis::cmd("ACL");
        user.arg("SETUSER").arg(USER).arg("on").arg(format!(">{PASSWORD}")).arg("~*").arg("+@all");
        user.exec_async(&mut connection).await.unwrap();
        let mut off = redis::cmd("ACL");
        off.arg("SETUSER").arg("default").arg("off").exec_async(&mut connection).await.unwrap();
    }
    fleet
}

#[tokio::test]
async fn an_acl_user_logs_in_by_url_and_by_fields() {
    let fleet = servers_with_acl_user().await;
    let by_url =
        fleet.iter().map(|server| format!("redis://{ENCODED}@127.0.0.1:{}", server.port()));
    works(&redlock(by_url), &fleet).await;
    let by_fields = fleet
        .iter()
        .map(|server| Server::new("127.0.0.1").port(server.port()).username(USER).auth(PASSWORD));
    works(&redlock(by_fields), &fleet).await;

    let port = fleet[0].port();
    let wrong = format!("redis://lock%2Fer%40home:s3cret@127.0.0.1:{port}");
    is_refused(Server::from(wrong), &["authentication failed"]).await;
    is_refused(Server::new("127.0.0.1").port(port), &["authentication failed"]).await;
}

/// The number of keys in each database, as the server counts them.
async fn keyspace(server: &RedisServer) -> Vec<String> {
    let info: String = redis::cmd("INFO")
        .arg("keyspace")
        .query_async(&mut server.connection().await)
        .await
        .unwrap();
    let lines = info.lines().filter_map(|line| line.split_once(",expires"));
    lines.map(|(keys, _)| keys.to_owned()).collect()
}

#[tokio::test]
async fn locks_use_the_configured_database() {
    let server = RedisServer::options().unix_socket().start().await;
    let port = server.port();
    for (named, database) in [
        (Server::from(format!("redis://127.0.0.1:{port}/5")), "db5:keys=1"),
        (Server::new("127.0.0.1").port(port).database(7), "db7:keys=1"),
        (Server::from(format!("{}?db=3", server.unix_url())), "db3:keys=1"),
        (Server::unix(server.unix_path()).database(2), "db2:keys=1"),
        (Server::new("127.0.0.1").port(port), "db0:keys=1"),
    ] {
        let redlock = redlock([named]);
        let guard = redlock.lock("order").await.unwrap();
        assert_eq!(keyspace(&server).await, [database]);
        assert_eq!(guard.release().await, Released::Released);
        assert_eq!(keyspace(&server).await, [""; 0]);
    }
}

#[tokio::test]
async fn a_database_that_does_not_exist_is_refused() {
    let server = RedisServer::start().await;
    let beyond = Server::new("127.0.0.1").port(server.port()).database(16);
    is_refused(beyond, &["database", "16"]).await;
}

#[tokio::test]
async fn locks_in_different_databases_are_independent() {
    let server = RedisServer::start().await;
    let database =
        |number| redlock([Server::new("127.0.0.1").port(server.port()).database(number)]);
    let guard = database(1).lock("order").await.unwrap();
    assert_eq!(database(2).try_lock("order").await.unwrap().release().await, Released::Released);
    assert_eq!(database(1).try_lock("order").await.unwrap_err().kind(), ErrorKind::Contended);
    assert_eq!(guard.release().await, Released::Released);
}

#[test]
fn two_databases_of_one_server_are_refused_as_separate_servers() {
    for duplicates in [
        ["redis://a/0", "redis://b", "redis://a/1"],
        ["redis://u:s3cret@a:6379", "redis://b", "rediss://A./1"],
        ["redis+unix:///run/a.sock", "redis://b", "unix:///run/a.sock?db=1&pass=s3cret"],
        ["redis://[::1]/0", "redis://b", "redis://[0:0:0:0:0:0:0:1]:6379/1"],
    ] {
        let error = Config::servers(duplicates).build().unwrap_err();
        assert_eq!(error.field(), "servers[2]");
        let shown = error.to_string();
        assert!(shown.contains("it is the same server as servers[0]"), "{shown}");
        assert!(shown.contains("name another server") && !shown.contains("s3cret"), "{shown}");
    }
}
