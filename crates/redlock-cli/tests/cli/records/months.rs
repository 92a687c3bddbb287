//! The unit `M` in `--older-than`, which means months.

use redlock_core::config::Safety;

use super::{HOUR, MONTH, Shop, attempt, plant, results};
use crate::Ended;

fn notes(told: &Ended) -> usize {
    told.stderr.lines().filter(|line| line.contains(" 1m ") && line.contains(" 30d ")).count()
}

#[tokio::test]
async fn list_says_that_m_means_months_only_if_it_has_left_a_request_out() {
    let shop = Shop::start(Safety::Guarded).await;
    let mut old = attempt(2 * MONTH);
    old.expires_at = u64::MAX;
    plant(&shop.store, 1, old).await;

    let whole = shop.run(&["list", "--older-than", "1M", "--json"]).await;
    assert_eq!(whole.stderr, "");

    plant(&shop.store, 2, attempt(HOUR)).await;
    for (time, expected) in [("1M", 1), ("1h 1M", 1), ("1month", 0), ("30d", 0), ("90m", 0)] {
        let json = shop.run(&["list", "--older-than", time, "--json"]).await;
        let text = shop.run(&["list", "--older-than", time]).await;

        assert_eq!(json.code, Some(0), "{json:?}");
        assert_eq!(json.stdout, whole.stdout);
        assert_eq!(json.stderr.lines().count(), expected, "{time}: {json:?}");
        assert_eq!(notes(&json), expected, "{time}: {json:?}");
        assert_eq!(notes(&text), expected, "{time}: {text:?}");
    }
}

#[tokio::test]
async fn settle_says_that_m_means_months_only_if_it_has_left_a_request_out() {
    let shop = Shop::start(Safety::Guarded).await;
    let mut old = attempt(2 * MONTH);
    old.expires_at = u64::MAX;
    let old = plant(&shop.store, 1, old).await;
    let first = plant(&shop.store, 2, attempt(HOUR)).await;
    let second = plant(&shop.store, 3, attempt(HOUR)).await;
    let settle = ["settle", "--not-done", "--json", "--older-than"];

    let settled = shop.run(&[&settle[..], &["1M", &old]].concat()).await;
    assert_eq!(results(&settled), ["settled"]);
    assert_eq!(settled.stderr, "");

    for (time, expected) in [("1M", 1), ("1month", 0)] {
        let told = shop.run(&[&settle[..], &[time, &first, &second]].concat()).await;

        assert_eq!(told.code, Some(75), "{told:?}");
        assert_eq!(results(&told), ["recent", "recent"]);
        assert_eq!(notes(&told), expected, "{time}: {told:?}");
    }
}
