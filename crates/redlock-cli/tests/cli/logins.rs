//! `ls` and `release --force` read keys with the login, the certificates and the rights of
//! services.

use redlock_core::config::Safety;
use redlock_core::{Config, Guard, Redlock};
use redlock_tests::{FakeServer, Fleet, HANG, LONG_TTL, RedisServer, Reply};
use tokio::process::Command;

use super::{DEADLINE, SECRET, answered, ended, redlock};

const USERS: &str = include_str!("../../../../deploy/docker/users.acl");

/// A lock that a service holds on the server with this URL. It outlasts all tries to release it, so
/// that an expired key does not look like a released one.
async fn lock(url: &str) -> (Redlock, Guard) {
    let config = Config::servers([url]).safety(Safety::Plain).key_prefix("locks:").label("web-1");
    let redlock = Redlock::new(config.server_deadline(DEADLINE).build().unwrap());
    let guard = redlock.lock("job").ttl(LONG_TTL).wait(HANG).await.unwrap();
    (redlock, guard)
}

fn with_url(fleet: &Fleet, url: &str, arguments: &[&str]) -> Command {
    let servers = ["--key-prefix", "locks:", "--servers", url];
    redlock(fleet, &[&servers, arguments].concat())
}

const RELEASE: [&str; 4] = ["release", "job", "--force", "--yes"];

/// Releases the lock. If the first answer is late, the second try finds the key free.
async fn release_by_force(fleet: &Fleet, url: &str) {
    let released = answered(|| with_url(fleet, url, &RELEASE)).await;
    let value = fleet[0].get("locks:job").await;
    assert_eq!(released.code, Some(0), "{url}: {released:?}");
    assert_eq!(value, None, "{url}: {released:?}");
}

#[tokio::test]
async fn ls_and_release_use_the_login_and_the_certificates_of_a_url() {
    let options = RedisServer::options().password(SECRET).acl("user guest on nopass ~* +@all");
    let with_certificates = options.clone().tls_and_plain().config("tls-auth-clients", "yes");
    let folder = tempfile::tempdir().unwrap();
    let password = folder.path().join("password");
    std::fs::write(&password, format!("{SECRET}\n")).unwrap();
    let password = password.display();

    let fleet = Fleet::start_with(1, options).await;
    let address = format!("127.0.0.1:{}", fleet[0].port());
    let tls_fleet = Fleet::start_with(1, with_certificates).await;
    let tls_url = tls_fleet[0].tls_url().replace(&format!(":{SECRET}@"), "guest@");
    let files = tls_fleet[0].certificates();
    let [ca, cert, key] =
        [files.ca_path(), files.cert_path(), files.key_path()].map(|path| path.display());

    for (fleet, url) in [
        (&fleet, format!("redis://{address}?password_file={password}")),
        (&fleet, format!("redis://guest@{address}")),
        (&tls_fleet, format!("{tls_url}?ca={ca}&cert={cert}&key={key}")),
    ] {
        let _held = lock(&url).await;
        let listed = answered(|| with_url(fleet, &url, &["ls"])).await;
        assert!(listed.stdout.starts_with("job  web-1  "), "{url}: {listed:?}");
        release_by_force(fleet, &url).await;
    }
}

#[tokio::test]
async fn release_by_force_needs_only_the_documented_rights() {
    let fleet = Fleet::start_with(1, RedisServer::options().acl_file(USERS)).await;
    let url = format!("redis://locker:change-me@127.0.0.1:{}", fleet[0].port());
    let _held = lock(&url).await;
    release_by_force(&fleet, &url).await;
}

#[tokio::test]
async fn release_by_force_names_the_reason_why_no_token_was_read() {
    let fleet = Fleet::start(1).await;
    let _held = lock(&fleet[0].url()).await;
    let refusing = FakeServer::in_front_of(&fleet[0], |command| {
        let is_read = ["GET", "GETRANGE"].contains(&command.name().as_str());
        is_read.then(|| Reply::Error("NOPERM no right to read".into()))
    });

    let refused = ended(with_url(&fleet, &refusing.url(), &RELEASE)).await;

    assert_eq!(refused.code, Some(69), "{refused:?}");
    assert!(refused.stderr.contains("NOPERM no right to read"), "{refused:?}");
}
