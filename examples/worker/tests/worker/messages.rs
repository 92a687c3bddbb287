//! Which messages are charged, acknowledged, delivered again or dead-lettered.

use redlock_tests::{HANG, eventually};
use rustix::process::Signal;
use serde_json::json;

use crate::shop::{Shop, Worker, command};

#[tokio::test]
async fn two_workers_charge_each_invoice_once_although_it_is_sent_three_times() {
    let shop = Shop::start().await;
    let mut ids: Vec<_> = (10..30).map(|number| number.to_string()).collect();
    ids.extend(["declined".into(), "lost-answer".into()]);
    let workers = shop.two_workers();
    for worker in &workers {
        worker.logged("the renewals are queued").await;
    }

    for id in &ids {
        for _ in 0..3 {
            shop.send(id, 500).await;
        }
    }
    shop.all_acknowledged().await;

    assert_eq!(shop.provider.charged(), ids);
    assert_eq!(shop.dead_letters().await, 0);
    assert_eq!(shop.provider.books().job_runs.len(), 1);
}

#[tokio::test]
async fn a_message_stays_in_the_queue_while_its_lookup_fails_or_its_charge_is_pending() {
    let shop = Shop::start().await;
    shop.provider.books().fails_lookups = true;
    shop.send("pending", 500).await;
    let workers = shop.two_workers();
    let logged = async |text| {
        eventually(HANG, text, async || workers.iter().any(|one| one.log().contains(text))).await;
    };

    logged("404 Not Found").await;
    shop.provider.books().fails_lookups = false;
    logged("the earlier charge is still pending").await;

    assert_eq!(shop.queued().await, 1);

    shop.provider.books().charges[0]["state"] = json!("paid");
    shop.all_acknowledged().await;

    assert_eq!(shop.provider.charged(), ["pending"]);
    assert_eq!(shop.dead_letters().await, 0);
}

#[tokio::test]
async fn invalid_messages_and_a_changed_amount_are_dead_lettered_without_a_charge() {
    let shop = Shop::start().await;
    shop.send("a", 500).await;
    shop.send("a", 700).await;
    shop.send("", 500).await;
    shop.redis.run(&["XADD", "invoices", "*", "invoice", "no JSON"]).await;
    shop.redis.run(&["XADD", "invoices", "*", "another", "field"]).await;

    let _workers = shop.two_workers();
    shop.all_acknowledged().await;

    assert_eq!(shop.provider.charged(), ["a"]);
    assert_eq!(shop.dead_letters().await, 4);
}

#[tokio::test]
async fn the_demo_needs_no_settings_and_charges_each_invoice_once() {
    let mut demo = Worker::start(command().arg("--demo"));

    let acknowledged = || demo.log().matches("acknowledging a message").count();
    eventually(HANG, "six messages to be acknowledged", async || acknowledged() >= 6).await;
    demo.signal(Signal::INT);

    assert!(demo.exit_status().await.success());
    let log = demo.log();
    for invoice in ["sent-twice", "lost-answer", "big"] {
        assert_eq!(
            log.matches(&format!("NEW CHARGE invoice=\"{invoice}\"")).count(),
            1,
            "{invoice}"
        );
    }
}
