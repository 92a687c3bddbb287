//! The records of `Once`, and the labels that say what a record is.

mod last_release;
mod runs;
mod values;

use std::time::Duration;

use redlock_core::config::Safety;
use redlock_tests::{HANG, eventually};
use tower_redlock::once::{Error, ErrorKind, Once};
use tower_redlock::records::{Label, RecordStore};

use super::{HOUR, Shop, attempt, plant, records, results};
use crate::Ended;

/// The input of the calls.
const CENTS: u64 = 500;

fn invoices<S: RecordStore>(shop: &Shop, store: S) -> Once {
    Once::new("invoices", shop.redlock.clone(), store, Duration::from_hours(1))
}

/// Leaves an interrupted call, and returns its id once its lock is free.
async fn interrupt(shop: &Shop, invoices: &Once, key: &str) -> String {
    let failed =
        invoices.run::<u8, _>(key, CENTS, async |_| Err("no answer".into())).await.unwrap_err();
    eventually(HANG, "the release", async || {
        shop.fleet[0].keys().await.iter().all(|key| !key.contains("idempotency:"))
    })
    .await;
    failed.record_id().to_string()
}

async fn call(invoices: &Once, key: &str) -> Result<u8, ErrorKind> {
    invoices.run(key, CENTS, async |_| Ok(7)).await.map_err(|error: Error| error.kind())
}

/// Repeats `settle --not-done` until the attempt is older than a second.
async fn settle_as_not_done(settle: impl AsyncFn(&[&str]) -> Ended) {
    let not_done = ["settle", "--not-done", "--older-than", "1s"];
    eventually(HANG, "an old attempt", async || settle(&not_done).await.code == Some(0)).await;
}

#[tokio::test]
async fn a_call_is_shown_and_settled_by_its_name_and_key() {
    let shop = Shop::start(Safety::Guarded).await;
    let invoices = invoices(&shop, shop.store.clone());
    let id = interrupt(&shop, &invoices, "42").await;
    interrupt(&shop, &invoices, "-1 ü").await;

    let shown = shop.run(&["show", "--once", "invoices", "42"]).await.stdout;
    let done = shop.run(&["settle", "--done", "--once", "invoices", "42"]).await.stdout;
    settle_as_not_done(async |settle| {
        shop.run(&[settle, &["--once", "invoices", "-1 ü"]].concat()).await
    })
    .await;

    assert!(shown.starts_with(&format!("{id} is unfinished")), "{shown}");
    assert!(shown.contains("label: \"invoices 42\""), "{shown}");
    assert!(done.contains("no call with this key runs the work again"), "{done}");
    assert_eq!(call(&invoices, "42").await, Err(ErrorKind::AlreadyDone));
    assert_eq!(call(&invoices, "-1 ü").await, Ok(7));
    let finished = shop.run(&["show", "--once", "invoices", "-1 ü"]).await.stdout;
    assert!(finished.contains("later calls get the stored value"), "{finished}");
}

#[tokio::test]
async fn a_wrong_key_or_an_id_beside_a_call_settles_nothing() {
    let shop = Shop::start(Safety::Guarded).await;
    let id = interrupt(&shop, &invoices(&shop, shop.store.clone()), "42").await;
    let before = shop.stored().await;

    let missing = shop.run(&["settle", "--done", "--once", "invoices", "042"]).await;

    assert_eq!(missing.code, Some(65), "{missing:?}");
    assert!(missing.stdout.contains("Spell the name and the key exactly"), "{missing:?}");
    for arguments in [
        &["settle", "--done", &id, "--once", "invoices", "42"][..],
        &["settle", "--done", "--once", "invoices"],
        &["settle", "--done", "--once", "invoices", "42", "--once", "invoices", "43"],
        &["show", &id, "--once", "invoices", "42"],
        &["show"],
    ] {
        assert_eq!(shop.run(arguments).await.code, Some(64), "{arguments:?}");
    }
    assert_eq!(shop.stored().await, before);
}

#[tokio::test]
async fn no_label_adds_a_line_or_a_column_to_a_list_that_is_piped_into_settle() {
    let shop = Shop::start(Safety::Guarded).await;
    let other = plant(&shop.store, 99, attempt(0)).await;
    let labels = [
        "POST /orders/{id}".to_owned(),
        format!("x\n{other}\r{other}"),
        "\" paid, \"\\".to_owned(),
        "label: \"a\" latest attempt: unknown".to_owned(),
        "\u{1b}[2J\u{2028}\u{202e}\u{a0}\0".to_owned(),
        format!("\u{feff}{other}\u{feff}"),
        "€".repeat(500),
    ];
    for (number, label) in labels.iter().enumerate() {
        plant(&shop.store, number, attempt(HOUR).with_label(Label::new(label))).await;
    }
    let listed = shop.run(&["list", "--older-than", "15m"]).await.stdout;
    let first = listed.lines().next().unwrap();
    let json = shop.run(&["list", "--json"]).await.json();
    let settle =
        async |input| records(&shop.fleet, "", &["settle", "--done", "--json"], input).await;

    let with_column = settle(format!("{first}  \"paid\"")).await;
    let settled = settle(listed.clone()).await;

    assert!(first.ends_with("  label: \"POST /orders/{id}\""), "{first}");
    assert!(!listed.contains(['\u{1b}', '\u{2028}', '\u{202e}', '\r']), "{listed:?}");
    assert_eq!(json["requests"][0]["label"], labels[0]);
    assert_eq!(with_column.code, Some(64), "{with_column:?}");
    assert_eq!(results(&settled), ["settled"; 7], "{settled:?}");
    assert_eq!(shop.store.unfinished(9).await.unwrap().len(), 1);
}

#[tokio::test]
async fn a_call_is_never_described_as_a_request_or_by_a_status() {
    let shop = Shop::start(Safety::Guarded).await;
    let invoices = invoices(&shop, shop.store.clone());
    call(&invoices, "ran").await.unwrap();
    interrupt(&shop, &invoices, "done").await;
    interrupt(&shop, &invoices, "value").await;
    runs::crash(&shop.store, "failed", HOUR, runs::FIRST_RUN).await;
    runs::crash(&shop.store, "undone", HOUR, runs::FIRST_RUN).await;

    for (command, expected) in [
        ("list", "4 unfinished calls in"),
        ("show --once invoices done", "is unfinished"),
        ("show --once invoices ran", "get the stored value"),
        ("settle --done --once invoices ran", "get the stored value (unchanged)"),
        ("settle --not-done --yes --once invoices done", "may have ended only"),
        ("settle --done --once invoices done", "is settled as done"),
        ("show --once invoices done", "has finished without a value"),
        ("settle --done --value 7 --once invoices value", "get the value"),
        ("settle --done --status 402 --once invoices failed", "is settled as done"),
        ("show --once invoices failed", "was settled as failed"),
        ("list", "1 unfinished call in"),
        ("settle --not-done --yes --once invoices undone", "the next call with this key"),
        ("show --once invoices undone", "has no record"),
        ("list", "0 unfinished records in"),
    ] {
        let told = shop.run(&command.split(' ').collect::<Vec<_>>()).await;

        let text = told.stdout + &told.stderr;
        assert!(text.contains(expected), "{command}: {text}");
        assert!(!text.contains("request") && !text.contains("status"), "{command}: {text}");
    }
}

#[tokio::test]
async fn list_counts_requests_and_calls_separately() {
    let shop = Shop::start(Safety::Guarded).await;
    plant(&shop.store, 1, attempt(HOUR)).await;
    plant(&shop.store, 2, attempt(HOUR)).await;
    runs::crash(&shop.store, "42", HOUR, runs::FIRST_RUN).await;

    let listed = shop.run(&["list"]).await;

    assert!(listed.stderr.contains("2 unfinished requests and 1 unfinished call in"), "{listed:?}");
}
