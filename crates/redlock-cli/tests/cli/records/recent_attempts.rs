//! The time of the latest attempt, and `settle --not-done --older-than`.

use http::request::Parts;
use redlock_core::config::Safety;
use redlock_tests::{HANG, eventually};
use serde_json::Value;
use tower_redlock::idempotency::{Attempt, Existing, RecordStore, Unfinished};

use super::{HOUR, MONTH, Shop, attempt, now, plant, records, results};

const SETTLE: [&str; 5] = ["settle", "--not-done", "--older-than", "30m", "--json"];

/// An attempt of a process that does not store the time of the latest one. The first attempt began
/// a day ago.
fn without_time(expires_at: u64) -> Attempt {
    let mut attempt = attempt(24 * HOUR).with_latest_at(None);
    attempt.expires_at = expires_at;
    attempt
}

#[tokio::test]
async fn list_and_show_give_the_time_of_the_latest_attempt_or_say_that_it_is_unknown() {
    let shop = Shop::start(Safety::Guarded).await;
    let retried = attempt(48 * HOUR).with_latest_at(Some(now() - HOUR));

    let known = plant(&shop.store, 1, retried).await;
    let unknown = plant(&shop.store, 2, without_time(u64::MAX)).await;
    let lines = shop.run(&["list"]).await.stdout;
    let json = shop.run(&["list", "--json"]).await.json();
    let cases = [(known, ", 1h ", retried.latest_at.into()), (unknown, "unknown", Value::Null)];

    for (at, (id, text, latest_at)) in cases.into_iter().enumerate() {
        assert_eq!(json["requests"][at].get("latest_at"), Some(&latest_at), "{json}");
        assert_eq!(shop.run(&["show", &id, "--json"]).await.json()["latest_at"], latest_at);
        for told in [lines.lines().nth(at).unwrap(), &shop.run(&["show", &id]).await.stdout] {
            let latest = told.split_once("latest attempt: ").unwrap().1.replace("1h ago", "1h ");
            assert!(told.starts_with(&id), "{told}");
            assert!(latest.contains(text), "{told}");
        }
    }
}

#[tokio::test]
async fn a_repeated_settle_with_older_than_leaves_the_attempt_of_a_retry_alone() {
    let shop = Shop::start(Safety::Guarded).await;
    let ann = shop.layer().caller(|_: &Parts| "ann");
    let app = shop.app(ann.on_unfinished(Unfinished::PassToHandler));

    let id = shop.handle(&app, "lost", 504).await;
    // After the first round, the retry is a new request. Before the second, it continues an old
    // one.
    for is_removed_first in [true, false] {
        let (parsed, mut old) = shop.store.unfinished(1).await.unwrap()[0];
        old.started_at = now() - HOUR;
        old.latest_at = Some(now() - HOUR);
        shop.fleet[0].delete(&format!("shop:{{redlock}}:records:{parsed}")).await;
        shop.store.begin(&parsed, old, Existing::Replace, None).await.unwrap();
        let list = shop.run(&["list", "--older-than", "30m"]).await.stdout;

        if is_removed_first {
            let settled = records(&shop.fleet, "", &SETTLE, &list).await;
            assert_eq!(settled.code, Some(0), "{settled:?}");
            assert_eq!(settled.stderr, "", "{settled:?}");
            assert_eq!(results(&settled), ["settled"]);
        }
        assert_eq!(shop.handle(&app, "lost", 504).await, id);

        let before = shop.stored().await;
        let repeated = records(&shop.fleet, "", &SETTLE, &list).await;
        assert_eq!(repeated.code, Some(75), "{repeated:?}");
        assert_eq!(results(&repeated), ["recent"]);
        assert_eq!(shop.stored().await, before);
    }
}

#[tokio::test]
async fn an_attempt_without_a_time_counts_as_recent_until_it_is_certainly_old() {
    let shop = Shop::start(Safety::Guarded).await;
    let ids = [
        plant(&shop.store, 1, without_time(now() + MONTH)).await,
        plant(&shop.store, 2, without_time(u64::MAX)).await,
        plant(&shop.store, 3, without_time(now() - HOUR + MONTH)).await,
    ];

    let told = records(&shop.fleet, "", &SETTLE, ids.join("\n")).await;
    assert_eq!(told.code, Some(75), "{told:?}");
    assert_eq!(results(&told), ["recent", "recent", "settled"]);

    // A record that never expires does not stay recent for ever.
    let settle = ["settle", "--not-done", "--older-than", "1s", &ids[1]];
    eventually(HANG, "the attempt to age", async || shop.run(&settle).await.code == Some(0)).await;
}

#[tokio::test]
async fn without_older_than_a_recent_attempt_is_settled_with_a_warning() {
    let shop = Shop::start(Safety::Guarded).await;
    for format in [&[][..], &["--json"]] {
        let number = 2 * format.len();

        let old = plant(&shop.store, number, attempt(HOUR)).await;
        let retried = attempt(HOUR).with_latest_at(Some(now() - 60));
        let recent = plant(&shop.store, number + 1, retried).await;
        let told =
            shop.run(&[&["settle", "--not-done", "--yes", &old, &recent], format].concat()).await;

        assert_eq!(told.code, Some(0));
        assert_eq!(shop.store.unfinished(9).await.unwrap().len(), 0);
        assert!(told.stderr.contains(&recent) && !told.stderr.contains(&old), "{told:?}");
    }
}

#[tokio::test]
async fn done_settles_a_recent_attempt_without_a_warning_and_takes_no_older_than() {
    let shop = Shop::start(Safety::Guarded).await;
    let id = plant(&shop.store, 1, attempt(0)).await;
    assert_eq!(shop.run(&["settle", "--done", "--older-than", "1h", &id]).await.code, Some(64));
    let told = shop.run(&["settle", "--done", "--json", &id]).await;
    assert_eq!(told.code, Some(0), "{told:?}");
    assert_eq!(told.stderr, "", "{told:?}");
}

#[tokio::test]
async fn an_older_than_of_zero_is_refused() {
    let shop = Shop::start(Safety::Guarded).await;
    let id = plant(&shop.store, 1, attempt(0)).await;
    assert_eq!(shop.run(&["settle", "--not-done", "--older-than", "0s", &id]).await.code, Some(64));
    assert_eq!(shop.store.unfinished(9).await.unwrap().len(), 1);
}
