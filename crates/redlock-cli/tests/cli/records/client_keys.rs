//! The way from a client's idempotency key to its request.

use std::fs;

use http::request::Parts;
use redlock_core::config::Safety;
use redlock_tests::{Log, clean_command, own_process};
use tokio::process::Command;

use super::{PREFIX, Shop};
use crate::{Ended, ended};

const GUIDE: &str = include_str!("../../../../../docs/operate/reconciling.md");
const README: &str = include_str!("../../../README.md");

const UUID: &str = "8e03978e-40d5-43dd-bc93-6894a57f9324";

/// Returns the block of shell commands in the guide or the README that contains this text.
pub(super) fn printed(text: &str) -> &'static str {
    let blocks = [GUIDE, README].into_iter().flat_map(|page| page.split("```sh\n").skip(1));
    let mut commands = blocks.map(|block| block.split_once("```").unwrap().0);
    commands.find(|commands| commands.contains(text)).expect("the commands in the guide")
}

/// Runs the commands with the settings of the shop, in a folder that has its log.
pub(super) async fn in_shell(commands: &str, shop: &Shop, log: &Log) -> Ended {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("service.log"), log.text()).unwrap();
    let program = r#"redlock() { "$PROGRAM" --server-deadline 4s "$@"; }"#;
    let mut shell = Command::from(clean_command("sh"));
    shell
        .args(["-c", &format!("{program}\n{commands}")])
        .current_dir(folder.path())
        .env("PROGRAM", env!("CARGO_BIN_EXE_redlock"))
        .env("REDLOCK_SERVERS", shop.fleet.urls().join(","))
        .env("REDLOCK_KEY_PREFIX", PREFIX)
        .kill_on_drop(true);
    ended(shell).await
}

#[tokio::test]
async fn the_commands_of_the_guide_lead_from_a_key_to_a_paid_or_an_interrupted_payment() {
    own_process!();
    let log = Log::listen("info".parse().unwrap());
    let shop = Shop::start(Safety::Guarded).await;
    let of = |user| shop.app(shop.layer().caller(move |_: &Parts| user).log_requests(true));
    let digits = "0a".repeat(32);
    let payments = [
        ("paid", 201, "has finished with the status 201"),
        (UUID, 504, "is unfinished"),
        (&format!("\"{}\"", &digits[..32]), 504, "is unfinished"),
        (&digits, 504, "is unfinished"),
        ("\"-n 100%s $HOME\"", 504, "is unfinished"),
        ("a';exit;'$(exit)", 504, "is unfinished"),
    ];

    for (header, status, state) in payments {
        let id = shop.handle(&of("ann"), header, status).await;
        shop.handle(&of("bob"), header, status).await;
        assert_eq!(log.lines(&format!("id={id} key_hash=")).len(), 1, "{}", log.text());

        let with_stray_spaces = format!(" {} ", header.trim_matches('"'));
        let search = printed(UUID).replace(UUID, &with_stray_spaces);
        let events = in_shell(&search, &shop, &log).await.stdout;
        let of_ann = events.lines().find(|line| line.ends_with(" caller=ann")).unwrap();
        let found = &of_ann.split_once(" id=").unwrap().1[..64];
        let show = printed("redlock records show 3f9c…").replace("3f9c…", found);
        let shown = in_shell(&show, &shop, &log).await;

        assert_eq!(events.lines().count(), 2, "{events}");
        assert!(shown.stdout.starts_with(&format!("{id} {state}")), "{shown:?}");
    }
}

#[tokio::test]
async fn a_key_that_looks_like_a_reference_or_an_id_is_told_that_it_is_neither() {
    let shop = Shop::start(Safety::Guarded).await;
    let digits = "0a".repeat(32);

    for (key, state) in [(&digits[..32], "unmatched"), (&digits, "missing")] {
        shop.handle(&shop.app(shop.layer()), key, 504).await;

        for command in [&["show", key][..], &["settle", "--done", key]] {
            let told = shop.run(command).await;
            assert_eq!(told.code, Some(65), "{told:?}");
            assert!(told.stdout.contains("idempotency key is neither"), "{told:?}");
        }
        let json = shop.run(&["show", key, "--json"]).await.json();
        assert_eq!(json, serde_json::json!({ "id": key, "state": state }));
    }
}

#[tokio::test]
async fn a_uuid_is_a_usage_error_that_says_how_to_find_the_id_of_a_key() {
    let shop = Shop::start(Safety::Guarded).await;

    for command in [&["show", UUID][..], &["settle", "--done", UUID]] {
        let told = shop.run(command).await;

        assert_eq!(told.code, Some(64), "{told:?}");
        assert!(told.stderr.contains("idempotency key is neither"), "{told:?}");
        assert!(told.stderr.contains("`key_hash`"), "{told:?}");
        assert!(told.stderr.contains("log_requests"), "{told:?}");
    }
}
