//! Invoices and days that fail in each run. These tests are slow, because each failed run keeps its
//! key for one TTL.

use redlock_tests::{HANG, eventually};
use serde_json::json;

use crate::shop::Shop;

#[tokio::test]
async fn an_invoice_that_always_gets_a_422_is_dead_lettered_and_can_be_sent_again() {
    let shop = Shop::start().await;
    shop.send("rejected", 500).await;
    let _worker = shop.worker(0);

    shop.redeliver_until("the dead letter", async || shop.queued().await == 0).await;

    assert_eq!(shop.provider.books().rejections, 3);
    assert_eq!(shop.dead_letters().await, 1);

    shop.provider.books().accepts_rejected = true;
    shop.send("rejected", 500).await;
    shop.redeliver_until("the acknowledgement", async || shop.queued().await == 0).await;

    assert_eq!(shop.provider.charged(), ["rejected"]);
    assert_eq!(shop.dead_letters().await, 1);
}

#[tokio::test]
async fn a_found_charge_of_another_customer_or_amount_does_not_count_as_the_payment() {
    let dead_letters_after = async |field, value| {
        let shop = Shop::start().await;
        shop.provider.books().fails_lookups = true;
        shop.send("lost-answer", 500).await;
        let worker = shop.worker(0);
        worker.logged("502 Bad Gateway").await;

        shop.provider.books().charges[0][field] = value;
        shop.provider.books().fails_lookups = false;
        shop.redeliver_until("an empty queue", async || shop.queued().await == 0).await;

        assert_eq!(shop.provider.charged(), ["lost-answer"]);
        shop.dead_letters().await
    };

    let customer = dead_letters_after("customer", json!("bob"));
    let amount = dead_letters_after("cents", json!(700));
    assert_eq!(tokio::join!(customer, amount), (1, 1));
}

#[tokio::test]
async fn a_postponed_message_is_not_handled_before_its_delay_is_over() {
    let shop = Shop::start().await;
    shop.send("rejected", 500).await;
    let worker = shop.worker(0);
    let key = eventually(HANG, "a postponed message", async || shop.postponed().await.pop()).await;
    shop.redis.run(&["SET", &key, ""]).await;
    shop.send("a", 500).await;
    eventually(HANG, "the next invoice", async || shop.queued().await == 1).await;
    let calls = || worker.log().matches("invoice=\"rejected\"").count();
    let calls_before = calls();

    shop.redis.run(&["XGROUP", "SETID", "invoices", "workers", "0"]).await;
    shop.send("b", 500).await;
    eventually(HANG, "the invoice behind it", async || shop.queued().await == 1).await;

    assert_eq!(calls(), calls_before);
}

#[tokio::test]
async fn a_failing_day_blocks_no_later_day_and_is_finished_after_a_restart() {
    let mut shop = Shop::start().await;
    let today = shop.first_day;
    let failing = today - 3;
    shop.first_day = today - 30;
    shop.provider.books().failing_day = Some(failing);
    let queued = |day| format!("the renewals are queued day={day}");

    let worker = shop.worker(0);
    worker.logged(&queued(today)).await;
    assert!(!worker.log().contains(&queued(failing)));
    drop(worker);
    shop.provider.books().failing_day = None;
    let restarted = shop.worker(1);
    restarted.logged(&queued(today)).await;
    restarted.logged(&queued(failing)).await;

    let runs_of = |day| shop.provider.books().job_runs.iter().filter(|run| run.1 == day).count();
    assert_eq!(runs_of(today - 7), 0);
    for day in [today - 5, today - 4, today - 2, today - 1, today] {
        assert_eq!(runs_of(day), 1, "{} days ago", today - day);
    }
}
