//! Servers that refuse the login, or lack a right.

use redlock_tests::{Fleet, HANG, RedisServer, ServerOptions};

use super::{SECRET, check_reason, never_votes, no_lock, redlock};

fn as_user(server: &RedisServer, credentials: &str) -> String {
    format!("redis://{credentials}@127.0.0.1:{}/", server.port())
}

#[tokio::test]
async fn a_wrong_password_is_reported_without_the_password() {
    let closed =
        Fleet::start_with(2, RedisServer::options().password("s3cret-of-the-server")).await;
    let wrong = [0, 1].map(|i| as_user(&closed[i], ":s3cret-but-wrong"));
    never_votes(wrong, "authentication failed, check username and password").await;
}

#[tokio::test]
async fn a_missing_password_is_reported() {
    let closed =
        Fleet::start_with(2, RedisServer::options().password("s3cret-of-the-server")).await;
    let without = [0, 1].map(|i| format!("redis://127.0.0.1:{}/", closed[i].port()));
    never_votes(without, "authentication failed, check username and password").await;
}

#[tokio::test]
async fn an_unknown_user_is_reported() {
    let open = Fleet::start(2).await;
    let unknown = [0, 1].map(|i| as_user(&open[i], "nobody:s3cret"));
    never_votes(unknown, "authentication failed, check username and password").await;
}

fn with_user(rights: &str) -> ServerOptions {
    RedisServer::options().acl(&format!("user locker on >{SECRET} ~* {rights}"))
}

#[tokio::test]
async fn a_missing_right_to_run_scripts_is_reported() {
    let servers = Fleet::start_with(2, with_user("+@all -eval")).await;
    let urls = [0, 1].map(|i| as_user(&servers[i], "locker:s3cret"));
    never_votes(urls, "has no permissions to run the 'eval' command").await;
}

#[tokio::test]
async fn a_missing_right_that_scripts_need_is_reported_before_a_lock_is_granted() {
    let servers = Fleet::start_with(2, with_user("+@all -pexpire")).await;
    let urls = [0, 1].map(|i| as_user(&servers[i], "locker:s3cret"));
    never_votes(urls, "it refuses a command that locks need").await;
}

#[tokio::test]
async fn a_missing_right_to_the_keys_is_reported() {
    let other_keys = RedisServer::options().acl("user locker on >s3cret ~other:* +@all");
    let servers = Fleet::start_with(2, other_keys).await;
    let urls = [0, 1].map(|i| as_user(&servers[i], "locker:s3cret"));
    never_votes(urls, "; set `key_prefix` as in the other processes that share these locks").await;
}

#[tokio::test]
async fn a_missing_right_to_set_is_reported() {
    let servers = Fleet::start_with(2, with_user("+@all -set")).await;
    let good = Fleet::start(1).await;
    let urls = [0, 1].map(|i| as_user(&servers[i], "locker:s3cret"));
    let redlock = redlock(&[&urls[0], &urls[1], &good[0].url()]);

    let error = no_lock(&redlock).await;
    for report in &error.servers()[..2] {
        check_reason(report, "has no permissions to run the 'set' command").unwrap();
        check_reason(report, "; grant this permission to the user").unwrap();
    }

    good.eventually_empty(HANG).await;
}

#[tokio::test]
async fn a_changed_password_applies_to_new_connections_only() {
    let servers = Fleet::start_with(2, RedisServer::options().password("s3cret-old")).await;
    let urls = [0, 1].map(|i| as_user(&servers[i], ":s3cret-old"));
    let connected = redlock(&urls[..1]);

    connected.lock("order").await.unwrap().release().await;
    for server in &servers {
        server.config_set("requirepass", "s3cret-new").await;
    }
    connected.try_lock("order").await.unwrap().release().await;

    never_votes(urls, "authentication failed").await;
}
