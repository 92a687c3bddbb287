//! Version 0.2.0 keeps the quotes around a prefix, as a process does that has them in its code.

use redlock_core::config::ConfigBuilder;
use redlock_core::{Config, Redlock};
use redlock_tests::{HANG, RedisServer, eventually, guarded_config, provision};

use super::build;

/// The settings of a process that has this text in its variable.
fn written(url: &str, prefix: &str) -> ConfigBuilder {
    let variables = [
        ("REDLOCK_SERVERS", url),
        ("REDLOCK_KEY_PREFIX", prefix),
        ("REDLOCK_SERVER_DEADLINE", "4s"),
    ];
    Config::from_vars(variables).unwrap()
}

/// A process that has locked a key with exactly this prefix.
async fn using(server: &RedisServer, prefix: &str) -> Redlock {
    let redlock = build(guarded_config([server.url()]).key_prefix(prefix));
    provision(&redlock).await;
    redlock.lock("first").wait(HANG).await.unwrap().release().await;
    redlock
}

async fn refusal(redlock: &Redlock) -> String {
    eventually(HANG, "the refusal", async || {
        let error = redlock.ready().await.expect_err("it grants no lock").to_string();
        if error.contains("quotes included") { Ok(error) } else { Err(error) }
    })
    .await
}

async fn is_ready(redlock: &Redlock) {
    eventually(HANG, "a lock", async || redlock.ready().await).await;
}

#[tokio::test]
async fn a_process_that_took_quotes_off_is_refused_and_told_how_to_share_the_locks() {
    let server = RedisServer::start().await;
    for (prefix, kept) in [
        ("\"shop:\"", "'\"shop:\"'"),
        ("'shop:'", "\"'shop:'\""),
        ("“shop:”", "'“shop:”'"),
        ("\"shop: \"", "'\"shop: \"'"),
    ] {
        let old = using(&server, prefix).await;
        let guard = old.lock("order").wait(HANG).await.unwrap();
        let refusal = refusal(&build(written(&server.url(), prefix))).await;
        assert!(refusal.contains(&format!("as {kept} in this process")), "{refusal}");

        let sharing = build(written(&server.url(), kept));
        is_ready(&sharing).await;
        assert!(sharing.try_lock("order").await.unwrap_err().is_contended(), "{prefix}");
        guard.release().await;
    }
}

#[tokio::test]
async fn a_refused_process_locks_after_the_keys_of_the_quoted_prefix_were_deleted() {
    let server = RedisServer::start().await;
    using(&server, "\"shop:\"").await.shutdown(HANG).await;
    let new = build(written(&server.url(), "\"shop:\""));
    let keys = ["\"shop:\"{redlock}:node", "\"shop:\"{redlock}:fence"];

    let text = refusal(&new).await;
    assert!(keys.iter().all(|key| text.contains(key)), "{text}");

    server.run(&["DEL", keys[0], keys[1]]).await;
    provision(&new).await;
    is_ready(&new).await;
}

#[tokio::test]
async fn a_quoted_prefix_beside_the_bare_one_is_in_use_for_a_day_after_its_last_lock() {
    let server = RedisServer::options().own_clock().start().await;
    let _both = [using(&server, "\"shop:\"").await, using(&server, "shop:").await];
    let refusal = refusal(&build(written(&server.url(), "\"shop:\""))).await;
    assert!(refusal.contains("stop the processes that keep the quotes"), "{refusal}");
    server.set_clock(26 * 60 * 60 * 1_000);
    is_ready(&build(written(&server.url(), "\"shop:\""))).await;
}

#[tokio::test]
async fn quotes_do_not_matter_if_code_replaces_the_prefix() {
    let server = RedisServer::start().await;
    let _other = using(&server, "\"shop:\"").await;
    let redlock = build(written(&server.url(), "\"shop:\"").key_prefix("app:"));
    provision(&redlock).await;
    is_ready(&redlock).await;
}

#[tokio::test]
async fn a_user_with_rights_to_the_bare_prefix_only_can_write_it_in_quotes() {
    let server = RedisServer::start().await;
    server.run(&["ACL", "SETUSER", "locker", "on", ">pass", "~shop:*", "+@all"]).await;
    let url = format!("redis://locker:pass@127.0.0.1:{}", server.port());
    let redlock = build(written(&url, "\"shop:\""));
    provision(&redlock).await;
    is_ready(&redlock).await;
}
