//! The end of a call's run, from which `--older-than` counts, and what `show` says about the run.

use std::time::Duration;

use redlock_core::config::Safety;
use redlock_tests::{HANG, eventually};
use serde_json::Value;
use tower_redlock::__private::id_of_call;
use tower_redlock::records::{Attempt, Existing, Fingerprint, RecordId, RecordStore, RunInfo};

use super::{interrupt, invoices};
use crate::records::{HOUR, Shop, attempt, now, plant, results};

/// The facts of a first run with the default timeout.
pub(super) const FIRST_RUN: &str = "run: 1\r\ntimeout: 300\r\n";

/// Stores the record of a run that began `age` seconds ago, and whose process was killed. Version
/// 0.5.0 stores no `facts`.
pub(super) async fn crash(store: &impl RecordStore, key: &str, age: u64, facts: &str) -> RecordId {
    let running = Fingerprint::from_bytes(*b"redlock once: the run has begun.");
    let start = now() - age;
    let attempt = Attempt::new(running, start, u64::MAX)
        .with_latest_at(Some(start))
        .with_run_info(RunInfo::decode(facts.as_bytes()));
    let id = id_of_call("invoices", key);
    store.begin(&id, attempt, Existing::Replace, None).await.unwrap();
    id
}

async fn shown(shop: &Shop, key: &str) -> Value {
    shop.run(&["show", "--json", "--once", "invoices", key]).await.json()
}

/// Runs `settle`, and returns its result once no earlier command holds the lock.
async fn settle(shop: &Shop, options: &str, key: &str) -> String {
    let command = format!("settle {options} --json --once invoices {key}");
    let command: Vec<_> = command.split(' ').collect();
    eventually(HANG, "the lock", async || {
        results(&shop.run(&command).await).pop().filter(|result| result != "locked")
    })
    .await
}

/// The run has charged after 25 seconds, and was killed 31 seconds ago.
#[tokio::test]
async fn not_done_refuses_a_run_that_began_before_older_than_and_may_have_charged_since() {
    let shop = Shop::start(Safety::Guarded).await;
    crash(&shop.store, "42", 25 + 31, FIRST_RUN).await;
    let before = now();

    let result = settle(&shop, "--not-done --older-than 45s", "42").await;

    let record = shown(&shop, "42").await;
    assert_eq!(result, "recent");
    assert_eq!(record["end_reason"], "crash", "{record}");
    assert!(record["latest_at"].as_u64().unwrap() >= before, "{record}");
}

#[tokio::test]
async fn the_first_settle_stores_the_end_once_even_if_the_start_is_recent() {
    let shop = Shop::start(Safety::Guarded).await;
    crash(&shop.store, "42", 10, FIRST_RUN).await;

    assert_eq!(settle(&shop, "--not-done --older-than 1h", "42").await, "recent");
    assert_eq!(shown(&shop, "42").await["end_reason"], "crash");

    let with_end = shop.stored().await;
    assert_eq!(settle(&shop, "--not-done --older-than 1h", "42").await, "recent");
    assert_eq!(shop.stored().await, with_end);

    eventually(HANG, "the end to be old enough", async || {
        settle(&shop, "--not-done --older-than 1s", "42").await == "settled"
    })
    .await;
}

#[tokio::test]
async fn a_run_has_ended_at_its_deadline_at_the_latest() {
    let shop = Shop::start(Safety::Guarded).await;
    crash(&shop.store, "42", HOUR, FIRST_RUN).await;
    let deadline = shown(&shop, "42").await["deadline_at"].clone();

    assert_eq!(settle(&shop, "--not-done --older-than 57m", "42").await, "recent");
    assert_eq!(shown(&shop, "42").await["latest_at"], deadline);
    assert_eq!(settle(&shop, "--not-done --older-than 54m", "42").await, "settled");
}

#[tokio::test]
async fn a_run_without_a_stored_timeout_may_have_lasted_until_the_first_settle() {
    let shop = Shop::start(Safety::Guarded).await;

    for (key, outcome) in [("1", "--not-done --yes"), ("2", "--done --status 402")] {
        crash(&shop.store, key, 24 * HOUR, "").await;

        assert_eq!(settle(&shop, outcome, key).await, "recent", "{outcome}");
        assert_eq!(settle(&shop, "--done", key).await, "settled");
    }
}

#[tokio::test]
async fn a_live_run_gets_no_end_from_settle_and_stores_its_value() {
    for (safety, mode) in [(Safety::Guarded, "guarded"), (Safety::Plain, "plain")] {
        let shop = Shop::start(safety).await;
        let invoices = invoices(&shop, shop.store.clone());
        let settle = format!(
            "settle --not-done --yes --json --safety {mode} --key-prefix shop: --once invoices 42"
        );
        let settle: Vec<_> = settle.split(' ').collect();

        let seen = invoices.run("42", (), async |_| {
            Ok((results(&shop.run(&settle).await), shown(&shop, "42").await))
        });

        let (results, record) = seen.await.unwrap();
        assert_eq!(results, ["locked"]);
        assert_eq!(record["end_reason"], Value::Null, "{record}");
        assert_eq!(shown(&shop, "42").await["has_body"], true);
    }
}

#[tokio::test]
async fn show_prints_the_deadline_of_a_run_without_an_end() {
    let shop = Shop::start(Safety::Guarded).await;

    for (age, facts, deadline) in [
        (0, "run: 1\r\ntimeout: 7200\r\n", "Z, in "),
        (HOUR, FIRST_RUN, " ago"),
        (0, "", "unknown"),
    ] {
        let id = crash(&shop.store, "42", age, facts).await.to_string();

        let text = shop.run(&["show", &id]).await.stdout;

        let line = text.lines().find(|line| line.starts_with("  deadline: ")).unwrap();
        assert!(line.contains(deadline), "{text}");
        assert!(text.contains("latest attempt: began "), "{text}");
        assert!(text.contains("expires: never"), "{text}");
    }

    crash(&shop.store, "42", HOUR, FIRST_RUN).await;
    let record = shown(&shop, "42").await;
    assert_eq!(record["deadline_at"], record["latest_at"].as_u64().unwrap() + 301);
    assert_eq!(record["end_reason"], Value::Null);
}

#[tokio::test]
async fn show_prints_the_number_of_runs_and_why_the_latest_has_ended() {
    let shop = Shop::start(Safety::Guarded).await;
    let invoices = invoices(&shop, shop.store.clone());
    interrupt(&shop, &invoices, "42").await;
    let rerun = invoices.rerun_after(Duration::ZERO);
    rerun.run::<u8, _>("42", (), async |_| Err("no answer".into())).await.unwrap_err();

    let text = shop.run(&["show", "--once", "invoices", "42"]).await.stdout;
    let record = shown(&shop, "42").await;

    for line in ["it was interrupted\n", "runs: 2\n", "attempt: ended ", "end reason: error ("] {
        assert!(text.contains(line), "{line}: {text}");
    }
    assert!(!text.contains("deadline"), "{text}");
    assert_eq!(record["runs"], 2);
    assert_eq!(record["end_reason"], "error");
    assert_eq!(record["deadline_at"], Value::Null);
}

#[tokio::test]
async fn show_invents_no_facts_for_a_request_of_the_last_release() {
    let shop = Shop::start(Safety::Guarded).await;
    let id = plant(&shop.store, 1, attempt(HOUR)).await;

    let text = shop.run(&["show", &id]).await.stdout;
    let record = shop.run(&["show", "--json", &id]).await.json();

    assert!(text.contains("runs: unknown"), "{text}");
    assert!(!text.contains("deadline") && !text.contains("end reason"), "{text}");
    for field in ["runs", "end_reason", "deadline_at"] {
        assert_eq!(record.get(field), Some(&Value::Null), "{record}");
    }
}

#[tokio::test]
async fn the_default_age_is_the_delay_of_a_rerun_if_that_is_longer() {
    let shop = Shop::start(Safety::Guarded).await;
    let with_delay = "run: 1\r\ntimeout: 300\r\ndelay: 4200\r\n";
    crash(&shop.store, "within", 30 * 60, with_delay).await;
    crash(&shop.store, "after", 80 * 60, with_delay).await;

    for (options, code) in [
        ("--not-done --yes --once invoices within", 75),
        ("--done --status 402 --once invoices within", 75),
        ("--not-done --yes --once invoices after", 0),
        ("--not-done --older-than 20m --once invoices within", 0),
    ] {
        let command = format!("settle {options}");
        let told = shop.run(&command.split(' ').collect::<Vec<_>>()).await;

        assert_eq!(told.code, Some(code), "{options}: {}", told.stdout);
    }
}
