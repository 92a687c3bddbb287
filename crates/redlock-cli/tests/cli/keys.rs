//! The commands about several keys: `ls`, `watch` and `ring`.

use std::time::Duration;

use std::fs;

use redlock_core::config::Safety;
use redlock_core::{Config, Key, Redlock};
use redlock_tests::{Fleet, HANG, LONG_TTL, RedisServer, all_answer, eventually};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{DEADLINE, Ended, Running, SECRET, answered, ended, redlock, with_servers};

/// Locks that other processes hold.
async fn holder(fleet: &Fleet) -> Redlock {
    let config = Config::servers(fleet.urls()).safety(Safety::Plain).key_prefix("app:");
    let config = config.label("web-1").server_deadline(DEADLINE);
    let redlock = Redlock::new(config.build().unwrap());
    all_answer(&redlock).await;
    redlock
}

async fn list(fleet: &Fleet, arguments: &[&str]) -> Ended {
    ended(with_servers(fleet, &[&["ls", "--key-prefix", "app:"], arguments].concat())).await
}

fn keys(list: &Ended) -> Vec<String> {
    let list = list.json();
    let key = |lock: &Value| lock["key"].as_str().unwrap().to_owned();
    list["locks"].as_array().unwrap().iter().map(key).collect()
}

#[tokio::test]
async fn ls_lists_the_locks_of_a_majority_and_only_reads() {
    let fleet = Fleet::start_with(3, RedisServer::options().password(SECRET)).await;

    let empty = list(&fleet, &[]).await.stdout;
    assert_eq!(empty, "no key is locked (key prefix \"app:\")\n");

    let redlock = holder(&fleet).await;
    let locks = redlock.lock_all(["job", "order:1", "order:2"]).ttl(LONG_TTL).wait(HANG);
    let locks = locks.renew(false).await.unwrap();
    eventually(HANG, "all votes", async || fleet.total_keys().await == 9).await;
    let token = fleet[0].get("app:job").await.unwrap();
    for server in &fleet {
        server.set_foreign("app:cache", "a value of another program", LONG_TTL).await;
        server.set_foreign("other:job", &token, LONG_TTL).await;
        server.run(&["RPUSH", "app:list", "a value of another type"]).await;
    }
    fleet[0].set_foreign("app:left-on-one-server", &token, LONG_TTL).await;

    fleet.reset_stats().await;
    let listed = list(&fleet, &["--json"]).await;
    let commands = fleet.commands().await;

    assert!(commands.keys().eq(["getrange", "hmget", "pttl", "time", "zrevrange"]), "{commands:?}");
    let locks_in_json = listed.json();
    assert_eq!(keys(&listed), ["job", "order:1", "order:2"], "{listed:?}");
    assert_eq!(locks_in_json["complete"], true);
    assert_eq!(locks_in_json["locks"][0]["holder"], "web-1");
    assert!(
        locks_in_json["locks"][0]["free_in_ms"]
            .as_u64()
            .is_some_and(|left| Duration::from_millis(left) <= LONG_TTL)
    );

    assert_eq!(keys(&list(&fleet, &["--json", "order:*"]).await), ["order:1", "order:2"]);
    let some = list(&fleet, &["--json", "--limit", "1"]).await;
    assert_eq!(keys(&some), ["job"]);
    assert_eq!(some.json()["complete"], false);
    let text = list(&fleet, &[]).await.stdout;
    assert!(text.starts_with("job      web-1  "), "{text}");
    assert!(text.ends_with("\n3 keys are locked (key prefix \"app:\")\n"), "{text}");
    let unmatched = list(&fleet, &["order:"]).await.stdout;
    assert_eq!(unmatched, "no key is locked that matches \"order:\" (key prefix \"app:\")\n");

    fleet.kill(1);
    assert_eq!(keys(&list(&fleet, &["--json", "order:*"]).await), ["order:1", "order:2"]);
    fleet.kill(2);
    let unavailable = list(&fleet, &[]).await;
    assert_eq!(unavailable.code, Some(69), "{unavailable:?}");
    assert!(unavailable.stderr.contains("1 of 3 servers returned their keys"), "{unavailable:?}");
    drop(locks);
}

#[tokio::test]
async fn ls_lists_the_locks_of_all_groups() {
    let fleets = [Fleet::start(1).await, Fleet::start(1).await];
    let holders = [holder(&fleets[0]).await, holder(&fleets[1]).await];
    let _eu = holders[0].lock("job").ttl(LONG_TTL).wait(HANG).await.unwrap();
    let _us = holders[1].lock("report").ttl(LONG_TTL).wait(HANG).await.unwrap();
    let servers = format!("eu = {} ; us={}", fleets[0][0].url(), fleets[1][0].url());
    let listed = list(&fleets[0], &["--json", "--servers", &servers]).await;
    assert_eq!(keys(&listed), ["job", "report"], "{listed:?}");

    // During a resharding a moved key is locked on both groups, and an old process uses only the
    // retired one.
    let _moved = holders[0].lock("report").ttl(LONG_TTL).wait(HANG).await.unwrap();
    let servers = format!("us={}", fleets[1][0].url());
    let arguments = ["ls", "--json", "--key-prefix", "app:", "--epoch", "1", "--servers", &servers];
    let mut resharding = with_servers(&fleets[0], &arguments);
    resharding.env("REDLOCK_PREVIOUS", format!("eu={}", fleets[0][0].url()));
    let listed = ended(resharding).await;
    assert_eq!(keys(&listed), ["job", "report"], "{listed:?}");
}

#[tokio::test]
async fn ls_names_a_missing_right() {
    let rights = "user locker on >s3cret ~* -@all +hello +auth +select +ping";
    for (right, missing) in
        [("", "scan"), (" +scan +pttl", "getrange"), (" +scan +getrange", "pttl")]
    {
        let fleet =
            Fleet::start_with(1, RedisServer::options().acl(&format!("{rights}{right}"))).await;
        let holder = holder(&fleet).await;
        let guard = holder.lock("job").ttl(LONG_TTL).wait(HANG).await.unwrap();
        let servers = format!("redis://locker:{SECRET}@127.0.0.1:{}", fleet[0].port());

        let refused = list(&fleet, &["--servers", &servers]).await;

        assert_eq!(refused.code, Some(69), "{refused:?}");
        assert!(refused.stderr.to_lowercase().contains(missing), "{missing}: {refused:?}");
        guard.release().await;
    }
}

#[tokio::test]
async fn control_characters_in_keys_do_not_reach_the_terminal() {
    let fleet = Fleet::start(1).await;
    let service = holder(&fleet).await;
    let key = "job\n\u{1b}[31m\u{9b}1m\u{202e}";
    let shown = "job\\u000a\\u001b[31m\\u009b1m\\u202e";

    let guard = service.lock(key).ttl(LONG_TTL).wait(HANG).await.unwrap();
    for arguments in [
        &["ls"][..],
        &["ls", "--json"],
        &["inspect", key],
        &["run", key, "--", "true"],
        &["ring", key],
        &["release", key, "--force"],
        &["release", key, "--token", "of-another-lock"],
    ] {
        let arguments = [&["--key-prefix", "app:"], arguments].concat();

        let Ended { stdout, stderr, .. } = ended(redlock(&fleet, &arguments)).await;
        let printed = stdout + &stderr;
        assert!(!printed.contains(key) && !printed.contains('\u{1b}'), "{printed:?}");
        assert!(!printed.contains(['\u{9b}', '\u{202e}']), "{printed:?}");

        // JSON has a short form of the line break.
        let printed = printed.replace("job\\n", "job\\u000a");
        assert!(printed.contains(shown), "{printed:?}");
    }

    let mut watch = Running::start(redlock(&fleet, &["watch", "--key-prefix", "app:", key]));
    assert_eq!(watch.line().await, format!("{shown} is locked by web-1"));

    guard.release().await;
    assert_eq!(watch.line().await, format!("{shown} is free"));
}

#[tokio::test]
async fn watch_prints_a_line_for_each_change_until_it_is_interrupted() {
    let fleet = Fleet::start(3).await;
    let service = holder(&fleet).await;
    let mut watch =
        Running::start(redlock(&fleet, &["watch", "--key-prefix", "app:", "job", "other"]));

    assert_eq!([watch.line().await, watch.line().await], ["job is free", "other is free"]);

    let guard = service.lock("job").ttl(LONG_TTL).wait(HANG).await.unwrap();
    assert_eq!(watch.line().await, "job is locked by web-1");

    fleet.reset_stats().await;
    // Each refresh sends at most three commands for a key to a server, and one for each of the 1033
    // slots of a free key.
    eventually(HANG, "three refreshes without a change", async || {
        fleet.commands().await.values().sum::<u64>() >= 3 * 3 * (2 * 3 + 1_033)
    })
    .await;
    guard.release().await;
    assert_eq!(watch.line().await, "job is free");

    fleet.kill(1);
    fleet.kill(2);
    assert_eq!(watch.line().await, "job: no majority of the lock servers answers");

    watch.send(Signal::INT);
    let end = watch.ended().await;
    assert_eq!(end.code, Some(0), "{end:?}");
    assert_eq!(end.stderr, "redlock: watching with key prefix \"app:\"\n");
}

#[tokio::test]
async fn held_permits_and_readers_are_not_reported_as_free() {
    let fleet = Fleet::start(3).await;
    let service = holder(&fleet).await;
    let lock = || service.lock("pool").ttl(LONG_TTL).wait(HANG);
    let _permits = [lock().permits(2).await.unwrap(), lock().permits(2).await.unwrap()];
    let reader = lock().read().await.unwrap();
    let redlock =
        |arguments: &[&str]| redlock(&fleet, &[&["--key-prefix", "app:"], arguments].concat());
    let slots = ["pool#0".into(), "pool#1".into(), format!("pool#r{}", reader.slot().unwrap())];
    let is_named = |text: &str| slots.iter().all(|slot| text.contains(&format!("{slot} ")));

    for (command, code) in [
        (&["inspect", "pool"][..], 0),
        (&["release", "pool", "--force", "--yes"], 75),
        (&["release", "pool", "--token", "wrong"], 75),
    ] {
        let told = answered(|| redlock(command)).await;
        assert_eq!(told.code, Some(code), "{command:?}: {told:?}");
        assert!(is_named(&told.stdout), "{command:?}: {told:?}");
    }

    let inspection = answered(|| redlock(&["inspect", "pool", "--json"])).await.json();
    assert_eq!(inspection["slots"], json!(slots), "{inspection}");

    let mut watch = Running::start(redlock(&["watch", "pool"]));
    let line = watch.line().await;
    assert!(is_named(&line), "{line}");
    assert_eq!(keys(&list(&fleet, &["--json", "pool#*"]).await), slots);
    assert!(is_named(&answered(|| redlock(&["ls", "pool"])).await.stdout));
}

#[tokio::test]
async fn a_name_is_one_lock_whichever_of_its_keys_the_holder_has() {
    let fleet = Fleet::start(1).await;
    let service = holder(&fleet).await;
    let run = async |arguments: &[&str]| {
        answered(|| redlock(&fleet, &[&["--key-prefix", "app:"], arguments].concat())).await
    };

    for name in ["room:Blue Room", "room:Zürich", &"x".repeat(129)] {
        for key in [name.try_into().unwrap(), Key::hashed(name), Key::new(name).unwrap()] {
            let guard = service.lock(&key).ttl(LONG_TTL).wait(HANG).await.unwrap();
            let _token = guard.into_token();
            let shown = String::from_utf8_lossy(key.as_bytes());

            assert_eq!(run(&["run", name, "--", "true"]).await.code, Some(75), "{key:?}");
            assert_eq!(keys(&list(&fleet, &["--json"]).await), [&*shown]);
            assert_eq!(keys(&list(&fleet, &["--json", name]).await), [&*shown]);
            let inspected = run(&["inspect", name]).await.stdout;
            assert!(inspected.starts_with(&format!("{name} is locked by web-1")), "{inspected}");

            let released = run(&["release", name, "--force", "--yes"]).await;

            assert!(released.stdout.starts_with(&format!("{name} is released")), "{released:?}");
            assert!(run(&["ls"]).await.stdout.starts_with("no key is locked"), "{key:?}");
        }
    }
}

#[tokio::test]
async fn a_name_whose_keys_have_two_holders_is_released_one_holder_at_a_time() {
    let fleet = Fleet::start(1).await;
    let service = holder(&fleet).await;
    let name = "room:Zürich";
    let lock = |key: Key, label| service.lock(key).label(label).ttl(LONG_TTL).wait(HANG);
    let _of_layer = lock(Key::hashed(name), "web-1").await.unwrap();
    let _of_old_job = lock(Key::new(name).unwrap(), "cron-1").await.unwrap();
    let arguments = ["--key-prefix", "app:", "release", name, "--force", "--yes"];
    assert_eq!(keys(&list(&fleet, &["--json"]).await).len(), 2);

    let first = answered(|| redlock(&fleet, &arguments)).await;
    let second = answered(|| redlock(&fleet, &arguments)).await;

    assert_eq!(first.code, Some(75), "{first:?}");
    assert!(first.stdout.contains("by another holder"), "{first:?}");
    assert_eq!(second.code, Some(0), "{second:?}");
}

#[tokio::test]
async fn a_permit_of_a_name_with_an_alias_is_one_lock_and_a_writer_shows_its_slots() {
    let fleet = Fleet::start(1).await;
    let service = holder(&fleet).await;
    let run = async |arguments: &[&str]| {
        answered(|| redlock(&fleet, &[&["--key-prefix", "app:"], arguments].concat())).await
    };

    for key in ["a b".try_into().unwrap(), Key::hashed("a b")] {
        let slot = format!("{}#0", String::from_utf8_lossy(key.as_bytes()));
        let permit = service.lock(key).permits(1).ttl(LONG_TTL).wait(HANG).await.unwrap();
        let _token = permit.into_token();

        assert_eq!(keys(&list(&fleet, &["--json"]).await), [&*slot]);
        assert_eq!(run(&["inspect", "a b", "--json"]).await.json()["slots"], json!([slot]));
        assert_eq!(run(&["release", &slot, "--force", "--yes"]).await.code, Some(0));
        assert_eq!(fleet.total_keys().await, 0);
    }

    let _writer = service.lock("a b").write().ttl(LONG_TTL).wait(HANG).await.unwrap();
    let inspection = run(&["inspect", "a b", "--json"]).await.json();
    assert_eq!(inspection["locked"], true);
    assert_eq!(inspection["slots"].as_array().unwrap().len(), 33);
    assert_eq!(keys(&list(&fleet, &["--json"]).await).len(), 34);
}

#[tokio::test]
async fn ring_shows_the_group_of_each_key_and_the_keys_that_would_move() {
    let fleet = Fleet::start(1).await;
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("new.toml");
    let path = file.to_str().unwrap();
    // No server is there, and none is contacted.
    let servers = "eu=redis://eu-1;us=redis://us-1";
    let ring = async |arguments: &[&str]| {
        let arguments = [&["--servers", servers, "ring", "order:43", "order:44"], arguments];
        ended(with_servers(&fleet, &arguments.concat())).await
    };
    assert_eq!(ring(&[]).await.stdout, "order:43: eu\norder:44: us\n");

    let new = r#"key_prefix = "app:"
    cluster = [
        { name = "ap", servers = ["redis://ap-1"] },
        { name = "eu", servers = ["redis://eu-2"] },
        { name = "us", servers = ["redis://us-1"] },
    ]"#;
    fs::write(&file, new).unwrap();
    let moved = ring(&["--to", path]).await;
    assert_eq!(moved.stdout, "order:43: eu -> ap\norder:44: us\n1 of 2 keys would move\n");
    let json = ring(&["--to", path, "--json"]).await.json();
    assert_eq!(json["keys"][0], json!({ "key": "order:43", "group": "eu", "moves_to": "ap" }));

    for (text, error) in [
        (format!("servers = [\"redis://:{SECRET}@a\""), ""),
        (format!("servers = [\"redis://:{SECRET}@a\"]\ntll = \"{SECRET}\""), "did you mean ttl?"),
        ("servers = [\"a\"]".into(), "servers[0] = ***"),
    ] {
        fs::write(&file, text).unwrap();
        let refused = ring(&["--to", path]).await;
        assert_eq!(refused.code, Some(64), "{refused:?}");
        assert!(refused.stderr.contains(path) && refused.stderr.contains(error), "{refused:?}");
    }
}
