//! The commands on a server that is full, or nearly so.

use redlock_core::{Config, Redlock};
use redlock_tests::{Fleet, HANG, LONG_TTL, RedisServer, eventually, keep_copies, provision};

use super::{DEADLINE, Running, WAIT, answered, ended, with_servers};

#[tokio::test]
async fn doctor_shows_how_full_a_server_is_and_names_eviction_as_the_reason_of_a_quarantine() {
    let options = RedisServer::options().maxmemory(32 << 20, "volatile-lru");
    let fleet = Fleet::start_with(1, options).await;
    let server = &fleet[0];

    assert_eq!(answered(|| with_servers(&fleet, &["provision"])).await.code, Some(0));

    let doctor = async |code: i32, expected: &str| {
        eventually(HANG, expected, async || {
            let report = ended(with_servers(&fleet, &["doctor"])).await;
            let is_expected = report.code == Some(code) && report.stdout.contains(expected);
            if is_expected { Ok(report.stdout) } else { Err(report.stdout) }
        })
        .await
    };
    let report = doctor(0, "% of 32.0 MB").await;
    assert!(!report.contains("Warning"), "{report}");

    let entry = "x".repeat(1 << 18);
    let mut entries = 0;
    while server.used_memory().await < 28 << 20 {
        entries += 1;
        server.set_foreign(&format!("cache:{entries}"), &entry, LONG_TTL).await;
    }
    doctor(0, "Warning: Its memory is ").await;
    let json = answered(|| with_servers(&fleet, &["doctor", "--json"])).await.json();
    let memory = &json["servers"][0]["memory"];

    assert_eq!(memory["limit_bytes"], 32 << 20, "{json}");
    assert_eq!(memory["evicted_keys"], 0, "{json}");
    assert!(memory["used_percent"].as_u64() >= Some(80) && memory["warning"].is_string(), "{json}");

    server.config_set("maxmemory", "16mb").await;
    let report = doctor(69, "It has evicted keys").await;
    assert!(report.contains("protected against evictions afterwards"), "{report}");
    assert!(report.contains("begins again, replace an `allkeys-*` policy"), "{report}");

    // A process that uses locks records the quarantine.
    server.config_set("maxmemory", "0").await;
    let _waiting = Running::start(with_servers(&fleet, &["run", "job", "--", "true"]));
    let report = doctor(69, "quarantine it may have evicted locks").await;
    assert!(
        report.contains("It has evicted keys") && report.contains("without a limit"),
        "{report}"
    );
}

#[tokio::test]
async fn an_evicted_lock_is_shown_listed_and_released_by_force() {
    let fleet = Fleet::start(1).await;
    let config =
        Config::servers(fleet.urls()).key_prefix("").label("web-1").server_deadline(DEADLINE);
    let holder = Redlock::new(config.build().unwrap());
    provision(&holder).await;
    keep_copies(&fleet, &holder).await;
    let mut guards = Vec::new();
    for key in ["order:1", "order:50%\n", "job"] {
        guards.push(holder.lock(key).wait(HANG).await.unwrap());
    }
    let after_eviction = async |arguments: &[&str]| {
        fleet[0].evict_all().await;
        answered(|| with_servers(&fleet, &[arguments, &["--json"]].concat())).await.json()
    };

    assert_eq!(after_eviction(&["doctor"]).await["servers"][0]["memory"]["locks_protected"], true);
    assert_eq!(after_eviction(&["inspect", "job"]).await["holder"], "web-1");

    let listed = after_eviction(&["ls", "order:*", "--timeout", WAIT]).await;
    let keys: Vec<_> =
        listed["locks"].as_array().unwrap().iter().map(|lock| &lock["key"]).collect();
    assert_eq!(keys, ["order:1", "order:50%\n"], "{listed}");
    assert_eq!(listed["locks"][0]["holder"], "web-1");
    assert_eq!(after_eviction(&["release", "job", "--force", "--yes"]).await["released"], true);
    assert_eq!(after_eviction(&["inspect", "job"]).await["locked"], false);
}

#[tokio::test]
async fn doctor_says_that_a_server_keeps_entries_and_whether_they_protect_but_advises_no_restart() {
    let options = RedisServer::options().maxmemory(32 << 20, "volatile-lru");
    let fleet = Fleet::start_with(1, options).await;
    let config = Config::servers(fleet.urls()).key_prefix("").server_deadline(DEADLINE);
    let redlock = Redlock::new(config.build().unwrap());
    // Whether the text names entries and their cost, and the two fields of the JSON.
    let doctor = async || {
        let text = answered(|| with_servers(&fleet, &["doctor"])).await.stdout;
        let json = answered(|| with_servers(&fleet, &["doctor", "--json"])).await.json();
        let flag = |name: &str| json["servers"][0]["memory"][name] == true;
        assert!(!text.contains("noeviction"), "a full cache would refuse all writes: {text}");
        let says = ["keeps entries", "Entries cost CPU time"];
        (says.map(|part| text.contains(part)), flag("keeps_entries"), flag("locks_protected"))
    };
    provision(&redlock).await;

    assert_eq!(doctor().await, ([false; 2], false, false));

    keep_copies(&fleet, &redlock).await;
    assert_eq!(doctor().await, ([true; 2], true, true));

    fleet[0].config_set("maxmemory-policy", "allkeys-lru").await;
    assert_eq!(doctor().await, ([true; 2], true, false));
}

#[tokio::test]
async fn a_job_whose_key_may_be_evicted_is_skipped_in_one_line() {
    let options = RedisServer::options().maxmemory(32 << 20, "allkeys-lru");
    for evicts_record in [false, true] {
        let fleet = Fleet::start_with(1, options.clone()).await;

        assert_eq!(answered(|| with_servers(&fleet, &["provision"])).await.code, Some(0));

        let job = || {
            with_servers(
                &fleet,
                &["run", "--quiet", "--min-hold", "30s", "job", "--", "echo", "ran"],
            )
        };
        assert_eq!(answered(job).await.stdout, "ran\n");

        fleet[0].evict_all().await;
        if evicts_record {
            fleet[0].delete("{redlock}:node").await;
        }
        let second = ended(job()).await;

        assert_eq!(second.code, Some(69), "{second:?}");
        assert_eq!(second.stdout, "", "{second:?}");
        let is_explained = second.stderr.contains("may have evicted the key of the job");
        assert!(is_explained, "{second:?}");
        assert_eq!(second.stderr.lines().count(), 1, "{second:?}");
    }
}
