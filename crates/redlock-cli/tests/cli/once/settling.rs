//! The two `records settle` commands that an interrupted key prints.

use redlock_tests::RedisServer;
use tokio::process::Command;

use super::{Site, durable_fleet, ended, pasted, settle, silent_success};
use crate::SECRET;
use crate::config_file::Folder;

/// Lets two keys fail, and settles them in opposite ways. `job` gets the key and the script. The
/// operator's shell has only `variables`.
async fn settle_both(job: impl Fn(&str, &str) -> Command, variables: &[(&str, &str)]) {
    let settled = async |key, option| {
        assert_eq!(ended(job(key, "exit 3")).await.code, Some(3));
        let refused = ended(job(key, "echo ran")).await;
        assert_eq!(refused.code, Some(65), "{refused:?}");

        settle(|| {
            let mut shell = pasted(&refused.stderr, option);
            shell.envs(variables.iter().copied());
            shell
        })
        .await;
        ended(job(key, "echo ran")).await
    };

    assert_eq!(settled("done", "--done").await, silent_success());
    assert_eq!(settled("not-done", "--not-done").await.stdout, "ran\n");
}

#[tokio::test]
async fn the_command_of_an_old_message_does_not_free_the_key_of_a_later_run() {
    let site = Site::start().await;
    let first = ended(site.once("import a", "exit 3")).await;
    settle(|| pasted(&first.stderr, "--not-done")).await;
    // Records have whole seconds, so this run lasts until the next second.
    let second = ended(site.once("import a", "sleep 1; exit 3")).await;

    let stale = ended(pasted(&first.stderr, "--not-done")).await;

    assert_eq!(stale.code, Some(75), "{stale:?}");
    assert!(stale.stdout.contains("is recent"), "{stale:?}");
    settle(|| pasted(&second.stderr, "--not-done")).await;
}

#[tokio::test]
async fn the_commands_work_for_any_name_and_key() {
    let site = Site::start().await;

    for name in ["it's a \"$job\" `x` *", "two\nlines"] {
        let job = |key: &str, script: &str| {
            site.redlock(&["once", name, &format!("{key} ü!.csv"), "--", "sh", "-c", script])
        };
        // The variables of another service must not lead the commands to its records.
        let of_operator =
            [("IDEMPOTENCY_STORE", "sqlite://other.db"), ("REDLOCK_KEY_PREFIX", "other:")];
        settle_both(job, &of_operator).await;
    }
}

#[tokio::test]
async fn the_commands_repeat_the_options_for_the_locks_and_the_store() {
    let store = durable_fleet(1).await;
    let site = Site::start().await;
    let options = format!(
        "--safety plain --key-prefix {{jobs}}: --store {} --store-prefix r:",
        store[0].url()
    );

    settle_both(|key, script| site.once(&format!("{options} pay {key}"), script), &[]).await;
}

#[tokio::test]
async fn the_commands_name_the_file_of_the_settings() {
    let fleet = durable_fleet(1).await;
    let folder = Folder::of(&fleet, "key_prefix = 'jobs:'\nsafety = 'plain'");
    let job = |key: &str, script: &str| {
        let mut job = folder.configured(&format!("once pay {key} -- sh -c"));
        job.arg(script);
        job
    };

    settle_both(job, &[]).await;
}

#[tokio::test]
async fn the_commands_take_a_url_with_a_password_from_the_operator() {
    let options = RedisServer::options().password(SECRET).config("appendonly", "yes");
    let server = options.start().await;
    let url = format!("redis://:{SECRET}@127.0.0.1:{}", server.port());
    let site = Site { store: url.clone(), ..Site::start().await };
    let job = |key: &str, script: &str| {
        site.once(&format!("--safety plain --servers {url} pay {key}"), script)
    };

    settle_both(job, &[("REDLOCK_SERVERS", &url), ("IDEMPOTENCY_STORE", &url)]).await;

    let failed = ended(job("other", "exit 3")).await;
    let without_variables = ended(pasted(&failed.stderr, "--done")).await;
    assert!(failed.stderr.contains("set IDEMPOTENCY_STORE and REDLOCK_SERVERS"), "{failed:?}");
    assert_ne!(without_variables.code, Some(0));
    assert!(without_variables.stderr.contains("IDEMPOTENCY_STORE"), "{without_variables:?}");
}
