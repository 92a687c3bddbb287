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
    shop.redeliver_until("all acknowledgements", async || shop.queued().await == 0).await;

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
        let is_logged = async || workers.iter().any(|one| one.log().contains(text));
        shop.redeliver_until(text, is_logged).await;
    };

    logged("404 Not Found").await;
    shop.provider.books().fails_lookups = false;
    logged("the earlier charge is still pending").await;
    // More reruns than a failing charge would get.
    let lookups = shop.provider.books().lookups + 4;
    shop.redeliver_until("more lookups", async || shop.provider.books().lookups >= lookups).await;

    assert_eq!(shop.queued().await, 1);

    shop.provider.books().charges[0]["state"] = json!("paid");
    shop.redeliver_until("the acknowledgement", async || shop.queued().await == 0).await;

    assert_eq!(shop.provider.charged(), ["pending"]);
    assert_eq!(shop.dead_letters().await, 0);
}

#[tokio::test]
async fn invalid_messages_and_a_changed_amount_or_customer_are_dead_lettered_without_a_charge() {
    let shop = Shop::start().await;
    shop.send("a", 500).await;
    shop.send("a", 700).await;
    shop.send_json(json!({ "id": "a", "customer": "bob", "cents": 500 })).await;
    shop.send("", 500).await;
    shop.redis.run(&["XADD", "invoices", "*", "invoice", "no JSON"]).await;
    shop.redis.run(&["XADD", "invoices", "*", "another", "field"]).await;

    let _worker = shop.worker(0);
    shop.all_acknowledged().await;

    assert_eq!(shop.provider.charged(), ["a"]);
    assert_eq!(shop.dead_letters().await, 5);
}

#[tokio::test]
async fn a_declined_invoice_is_tried_again_only_with_a_higher_number_of_declines() {
    let shop = Shop::start().await;
    for declines in [0, 0, 1, 1] {
        let invoice =
            json!({ "id": "declined", "customer": "a", "cents": 5, "declines": declines });
        shop.send_json(invoice).await;
    }

    let _worker = shop.worker(0);
    shop.all_acknowledged().await;

    assert_eq!(shop.provider.charged(), ["declined", "declined"]);
}

#[tokio::test]
async fn two_shops_send_different_references_for_the_same_invoice_id() {
    let mut shop = Shop::start().await;
    for name in ["books", "games"] {
        shop.name = name;
        shop.send("42", 500).await;
        let _worker = shop.worker(0);
        shop.all_acknowledged().await;
    }

    let charges = shop.provider.books().charges.clone();
    assert_eq!(charges.len(), 2);
    assert_ne!(charges[0]["reference"], charges[1]["reference"]);
}

#[tokio::test]
async fn a_worker_goes_on_after_its_stream_was_deleted() {
    let shop = Shop::start().await;
    let worker = shop.worker(0);
    worker.logged("the renewals are queued").await;

    shop.redis.run(&["DEL", "invoices"]).await;
    shop.send("a", 500).await;
    shop.all_acknowledged().await;

    assert_eq!(shop.provider.charged(), ["a"]);
}

#[test]
fn a_date_as_the_first_day_is_rejected_with_the_fix() {
    let output = command().env("FIRST_DAY", "20270110").output().unwrap();

    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success());
    assert!(error.contains("FIRST_DAY is 20270110"), "{error}");
    assert!(error.contains("days since 1970"), "{error}");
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
