//! The standard input of `settle`, as people and their programs save it.

use redlock_core::config::Safety;

use super::{HOUR, Shop, attempt, plant, records, results};
use crate::SECRET;

const NOT_DONE: &[&str] = &["settle", "--not-done", "--yes", "--json"];
const DONE: &[&str] = &["settle", "--done", "--json"];

fn utf_16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(bytes).collect()
}

#[tokio::test]
async fn a_further_column_stops_the_whole_file_whatever_it_says() {
    let shop = Shop::start(Safety::Guarded).await;
    let first = plant(&shop.store, 1, attempt(HOUR)).await;
    let id = plant(&shop.store, 2, attempt(HOUR)).await;
    let before = shop.stored().await;
    let listed = shop.run(&["list"]).await.stdout;
    let listed = listed.lines().last().unwrap();

    for (command, line) in [
        (NOT_DONE, format!("{id} Ann Lee paid")),
        (NOT_DONE, format!("{id}\tbezahlt")),
        (NOT_DONE, format!("{}\tcaptured", &id[..32])),
        (NOT_DONE, format!("{id},paid")),
        (NOT_DONE, format!("\"{id}\";\"12,00\";\"paid\"")),
        (NOT_DONE, format!(" {id} │ 1200")),
        (NOT_DONE, format!("{SECRET}\t{id}")),
        (NOT_DONE, format!("{listed}  paid")),
        (NOT_DONE, format!("{listed}  paid 3h ago")),
        (NOT_DONE, listed.replace("  latest", "  paid  latest")),
        (DONE, format!("{id}\tcanceled")),
        (DONE, format!("\u{feff}{id}\tcanceled")),
        (DONE, format!("{id} {first}")),
    ] {
        let told = records(&shop.fleet, "", command, format!("{first}\r\n{line}\r\n")).await;

        assert_eq!(told.code, Some(64), "{line}: {told:?}");
        assert!(told.stderr.contains("line 2 has further columns"), "{line}: {told:?}");
        assert!(told.stderr.contains("same outcome"), "{told:?}");
    }

    assert_eq!(shop.stored().await, before);
}

#[tokio::test]
async fn the_lines_of_list_are_read_as_it_prints_them() {
    let shop = Shop::start(Safety::Guarded).await;
    let mut old = attempt(500 * 24 * HOUR + 61);
    old.expires_at = u64::MAX;
    plant(&shop.store, 1, old).await;
    plant(&shop.store, 2, attempt(HOUR).with_latest_at(None)).await;
    plant(&shop.store, 3, attempt(0)).await;
    let listed = shop.run(&["list"]).await.stdout;

    let told = records(&shop.fleet, "", DONE, listed).await;

    assert_eq!(results(&told), ["settled"; 3], "{told:?}");
}

#[tokio::test]
async fn a_column_of_ids_is_read_however_it_was_saved() {
    let shop = Shop::start(Safety::Guarded).await;
    let formats: [fn(&str, &str) -> Vec<u8>; 10] = [
        // These three are files that `cat` has joined.
        |one, two| format!("\u{feff}{one}\r\n\u{feff}\u{feff}{two}\r\n").into(),
        |one, two| format!("\u{feff}{one}\u{feff}{two}").into(),
        |one, two| utf_16(&format!("\u{feff}{one}\r\n\u{feff}{two}\r\n"), u16::to_le_bytes),
        |one, two| format!("\u{feff}{one}\r\n{two}").into(),
        |one, two| utf_16(&format!("\u{feff}{one}\r\n{two}\r\n"), u16::to_le_bytes),
        |one, two| utf_16(&format!("\u{feff}{one}\n{two}\n"), u16::to_be_bytes),
        |one, two| format!("{one}\r{two}\r").into(),
        |one, two| format!("\"{one}\"\n\n \u{a0}{} \n", two.to_uppercase()).into(),
        |one, two| format!("{one};;\r\n;;\r\n{two};;\r\n").into(),
        |one, two| format!("\"{one}\",\"\"\n\t{two}\t\n").into(),
    ];

    for (number, format) in formats.into_iter().enumerate() {
        let one = plant(&shop.store, 2 * number, attempt(HOUR)).await;
        let two = plant(&shop.store, 2 * number + 1, attempt(HOUR)).await;

        let told = records(&shop.fleet, "", DONE, format(&one, &two[..32])).await;

        assert_eq!(told.code, Some(0), "format {number}: {told:?}");
        assert_eq!(results(&told), ["settled"; 2], "format {number}");
    }
}

#[tokio::test]
async fn a_refused_file_gets_its_cause_and_settles_nothing() {
    let shop = Shop::start(Safety::Guarded).await;
    let id = plant(&shop.store, 1, attempt(HOUR)).await;
    let before = shop.stored().await;
    let files: [(Vec<u8>, &str); 8] = [
        (utf_16(&format!("{id}\r\n"), u16::to_le_bytes), "save it as text in UTF-8"),
        (b"PK\x03\x04\x14\0\0\0".into(), "save it as text in UTF-8"),
        ([id.as_bytes(), b"\nM\xfcller"].concat(), "save it as text in UTF-8"),
        (format!("\nrecord_id\n{id}\n").into(), "line 2 has no id"),
        (format!("{id}\n1.23457E+31\n").into(), "line 2 has no id"),
        (format!("{id}\nredis://:{SECRET}@host").into(), "line 2 has no id"),
        (format!("{{\"requests\":[{{\"id\":\"{id}\"}}]}}").into(), "JSON"),
        (format!("{id}\n{}\n", &id[..40]).into(), "line 2 has 40 digits"),
    ];

    for (file, cause) in files {
        let told = records(&shop.fleet, "", DONE, file).await;

        assert_eq!(told.code, Some(64), "{cause}: {told:?}");
        assert!(told.stderr.contains(cause), "{cause}: {told:?}");
    }

    assert_eq!(shop.stored().await, before);
}
