//! The time of the latest attempt, and `settle --older-than`.

use http::request::Parts;
use redlock_core::config::Safety;
use redlock_tests::{HANG, eventually};
use serde_json::Value;
use tower_redlock::records::{Attempt, Existing, RecordStore};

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
    let app = shop.app(ann.rerun_after(std::time::Duration::ZERO));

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
async fn without_older_than_not_done_leaves_the_attempts_of_the_last_15_minutes() {
    let shop = Shop::start(Safety::Guarded).await;
    let old = plant(&shop.store, 1, attempt(25 * 60)).await;
    let retried = attempt(HOUR).with_latest_at(Some(now() - 8 * 60));
    let recent = plant(&shop.store, 2, retried).await;

    let told = shop.run(&["settle", "--not-done", "--yes", "--json", &old, &recent]).await;
    assert_eq!(results(&told), ["settled", "recent"]);
    assert_eq!(told.code, Some(75), "{told:?}");

    let told = shop.run(&["settle", "--not-done", "--yes", &recent]).await;
    assert!(told.stdout.contains("--older-than is 15m"), "{told:?}");

    let told = shop.run(&["settle", "--not-done", "--older-than", "1m", "--json", &recent]).await;
    assert_eq!(results(&told), ["settled"]);
}

#[tokio::test]
async fn older_than_refuses_a_unit_that_may_mean_minutes_or_months() {
    let shop = Shop::start(Safety::Guarded).await;
    let id = plant(&shop.store, 1, attempt(HOUR)).await;

    for command in [&["list"][..], &["settle", "--not-done", &id]] {
        for time in ["1M", "1h 1M"] {
            let told = shop.run(&[command, &["--older-than", time]].concat()).await;
            assert_eq!(told.code, Some(64), "{told:?}");
        }
    }
    for (time, listed) in [("1m", 1), ("30d", 0), ("0s", 1)] {
        let told = shop.run(&["list", "--older-than", time]).await;
        assert_eq!(told.code, Some(0), "{told:?}");
        assert_eq!(told.stdout.lines().count(), listed, "{told:?}");
    }
}

#[tokio::test]
async fn done_with_a_2xx_settles_a_recent_attempt_unless_it_has_older_than() {
    let shop = Shop::start(Safety::Guarded).await;
    let id = plant(&shop.store, 1, attempt(0)).await;
    assert_eq!(shop.run(&["settle", "--done", "--older-than", "1h", &id]).await.code, Some(75));
    let told = shop.run(&["settle", "--done", "--json", &id]).await;
    assert_eq!(told.code, Some(0), "{told:?}");
    assert_eq!(told.stderr, "", "{told:?}");
}

/// The retry of 8 minutes ago may have paid.
#[tokio::test]
async fn done_with_a_status_outside_of_2xx_obeys_older_than_and_its_default() {
    let shop = Shop::start(Safety::Guarded).await;
    let retried = attempt(HOUR).with_latest_at(Some(now() - 8 * 60));

    for (number, status) in ["303", "402", "500"].into_iter().enumerate() {
        let old = plant(&shop.store, 2 * number, attempt(25 * 60)).await;
        let recent = plant(&shop.store, 2 * number + 1, retried).await;
        let settle = async |more: &[&str]| {
            results(
                &shop
                    .run(&[&["settle", "--done", "--json", "--status", status], more].concat())
                    .await,
            )
        };

        assert_eq!(settle(&["--older-than", "1h", &old]).await, ["recent"]);
        assert_eq!(settle(&[&old, &recent]).await, ["settled", "recent"]);
        assert_eq!(settle(&["--older-than", "5m", &recent]).await, ["settled"]);
    }
}

#[tokio::test]
async fn a_refusal_never_names_an_age_that_older_than_allows() {
    let shop = Shop::start(Safety::Guarded).await;
    let id = plant(&shop.store, 1, attempt(0)).await;

    eventually(HANG, "an old attempt", async || {
        let told = shop.run(&["settle", "--not-done", "--older-than", "1s", &id]).await;
        let is_settled = told.code == Some(0);
        assert!(is_settled || told.stdout.contains("only 0s ago"), "{told:?}");
        is_settled
    })
    .await;
}

#[tokio::test]
async fn an_older_than_of_zero_is_refused() {
    let shop = Shop::start(Safety::Guarded).await;
    let id = plant(&shop.store, 1, attempt(0)).await;
    assert_eq!(shop.run(&["settle", "--not-done", "--older-than", "0s", &id]).await.code, Some(64));
    assert_eq!(shop.store.unfinished(9).await.unwrap().len(), 1);
}
