//! `settle --done --value`.

use redlock_core::config::Safety;
use redlock_tests::{Log, own_process};
use tower_redlock::once::{Error, ErrorKind, Once};

use super::{CENTS, interrupt, invoices};
use crate::records::client_keys::{in_shell, printed};
use crate::records::{HOUR, Shop, attempt, plant, records, results, table};

async fn receipt(invoices: &Once, key: &str, cents: u64) -> Result<String, ErrorKind> {
    let call = invoices.run(key, cents, async |_| Ok("charged again".to_owned()));
    call.await.map_err(|error: Error| error.kind())
}

#[tokio::test]
async fn the_command_of_the_guide_gives_later_calls_a_value_and_keeps_their_input() {
    own_process!();
    let log = Log::listen("info".parse().unwrap());
    let shop = Shop::start(Safety::Guarded).await;
    let invoices = invoices(&shop, shop.store.clone());
    interrupt(&shop, &invoices, "42").await;

    let settled = in_shell(printed("--value"), &shop, &log).await;

    assert_eq!(settled.code, Some(0), "{settled:?}");
    assert_eq!(receipt(&invoices, "42", CENTS).await.unwrap(), "ch_123");
    assert_eq!(receipt(&invoices, "42", CENTS + 1).await, Err(ErrorKind::KeyReused));
}

#[tokio::test]
async fn a_value_is_stored_by_an_id_or_a_reference_and_is_not_rounded() {
    let shop = Shop::start(Safety::Guarded).await;
    let folder = tempfile::tempdir().unwrap();
    let url = format!("sqlite://{}/records.db", folder.path().display());
    let invoices = invoices(&shop, table(&url).await);

    for (key, digits, value) in [("1", 64, i128::MAX), ("2", 32, -5)] {
        let id = interrupt(&shop, &invoices, key).await;
        let settle = ["settle", "--done", &id[..digits], "--value", &value.to_string()];

        let settled = records(&shop.fleet, &url, &settle, "").await;

        assert_eq!(settled.code, Some(0), "{settled:?}");
        assert_eq!(invoices.run(key, CENTS, async |_| Ok(0_i128)).await.unwrap(), value);
    }
}

#[tokio::test]
async fn a_value_replaces_no_stored_value() {
    let shop = Shop::start(Safety::Guarded).await;
    let invoices = invoices(&shop, shop.store.clone());
    let first = receipt(&invoices, "42", CENTS).await;

    let settle = ["settle", "--done", "--json", "--once", "invoices", "42", "--value", "\"x\""];
    let told = shop.run(&settle).await;

    assert_eq!(results(&told), ["finished"]);
    assert_eq!(receipt(&invoices, "42", CENTS).await, first);
}

#[tokio::test]
async fn a_value_that_is_no_json_is_refused_before_the_store_is_opened() {
    let shop = Shop::start(Safety::Guarded).await;
    let folder = tempfile::tempdir().unwrap();
    let missing = format!("sqlite://{}/missing.db", folder.path().display());

    for value in ["ch_123", "", "{\"id\":1", "1 2", "NaN"] {
        let settle = ["settle", "--done", "--once", "invoices", "42", "--value", value];

        let told = records(&shop.fleet, &missing, &settle, "").await;

        assert_eq!(told.code, Some(64), "{told:?}");
        assert!(told.stderr.contains("A string needs its own quotes"), "{told:?}");
    }
}

#[tokio::test]
async fn a_value_is_refused_for_several_calls_for_another_outcome_and_for_a_request() {
    let shop = Shop::start(Safety::Guarded).await;
    let invoices = invoices(&shop, shop.store.clone());
    let one = interrupt(&shop, &invoices, "1").await;
    let two = interrupt(&shop, &invoices, "2").await;
    let request = plant(&shop.store, 1, attempt(HOUR)).await;
    let without_time = plant(&shop.store, 2, attempt(HOUR).with_latest_at(None)).await;
    let before = shop.stored().await;

    for (arguments, code, cause) in [
        (&["--done", &one, &two][..], 64, "pass one id"),
        (&["--not-done", "--yes", &one], 64, "--not-done"),
        (&["--done", "--status", "402", &one], 64, "--status"),
        (&["--done", "--older-than", "1h", &one], 75, "is recent"),
        (&["--done", &request], 65, "is an HTTP request"),
        (&["--done", &without_time], 65, "is an HTTP request"),
    ] {
        let told = shop.run(&[&["settle", "--value", "7"], arguments].concat()).await;

        assert_eq!(told.code, Some(code), "{told:?}");
        assert!(told.stderr.contains(cause) || told.stdout.contains(cause), "{told:?}");
    }
    assert_eq!(shop.stored().await, before);
}
