//! Files in which further columns follow the ids.

use redlock_core::config::Safety;

use super::{HOUR, Shop, attempt, plant, records};
use crate::SECRET;
use crate::help::ADVICE_FOR_A_DECLINE;

const NOT_DONE: &[&str] = &["settle", "--not-done", "--yes"];
const DONE: &[&str] = &["settle", "--done"];
const DECLINED: &[&str] = &["settle", "--done", "--status", "402"];

#[tokio::test]
async fn a_column_that_contradicts_the_flag_stops_the_whole_file() {
    let shop = Shop::start(Safety::Guarded).await;

    let first = plant(&shop.store, 1, attempt(HOUR)).await;
    let id = plant(&shop.store, 2, attempt(HOUR)).await;
    let before = shop.stored().await;

    for (command, line, status) in [
        (NOT_DONE, "ID\tpaid", "paid"),
        (NOT_DONE, "ID Succeeded", "succeeded"),
        (NOT_DONE, "\"ID\"\t\"12,00\"\t\"PENDING\"\t", "pending"),
        (NOT_DONE, "ID 'paid'", "paid"),
        (NOT_DONE, "ID\u{a0}“paid”\u{a0}", "paid"),
        (NOT_DONE, " ID |   1200 | paid     | Ann Lee", "paid"),
        (NOT_DONE, " ID │ Ann │ paid", "paid"),
        (NOT_DONE, "ID ; Ann ; paid", "paid"),
        (NOT_DONE, "ID ,Ann,paid", "paid"),
        (NOT_DONE, "ID  Ann Lee   paid  EUR", "paid"),
        (NOT_DONE, "ID \"Ann Lee\" \"paid\"", "paid"),
        (NOT_DONE, "ID ch_3Nk 12,00 paid 2026-12-24", "paid"),
        (NOT_DONE, "ID\t27\" screen\tpaid", "paid"),
        (NOT_DONE, "ID\tRefunded", "refunded"),
        (NOT_DONE, "ID 1200 AUTHORIZED", "authorized"),
        (NOT_DONE, "ID | \"Authorised\"", "authorised"),
        (DECLINED, "ID paid", "paid"),
        (DECLINED, "ID\tpending\tSucceeded", "succeeded"),
        (DONE, "ID declined", "declined"),
        (DONE, &format!("ID\t{SECRET}\tFailed"), "failed"),
        (&["settle", "--done", "--status", "204", "-"], "ID | failed", "failed"),
    ] {
        for name in [&id, &id[..32]] {
            let file = format!("\u{feff}{first}\r\n{}\r\n", line.replace("ID", name));
            let told = records(&shop.fleet, "", command, file).await;

            let cause = format!("line 2 has the status `{status}`");
            assert_eq!(told.code, Some(64), "{line}: {told:?}");
            assert!(told.stderr.contains(&cause), "{line}: {told:?}");
            assert!(told.stderr.contains("pass only the ids"), "{told:?}");
            let is_decline = ["declined", "failed"].contains(&status);
            assert_eq!(told.stderr.contains(ADVICE_FOR_A_DECLINE), is_decline, "{told:?}");
        }
    }

    assert_eq!(shop.stored().await, before);
}

#[tokio::test]
async fn columns_that_do_not_plainly_contradict_the_flag_are_ignored() {
    let shop = Shop::start(Safety::Guarded).await;
    let mut number = 0;
    for (command, rests) in [
        (NOT_DONE, &["\t1200", " not paid", "  NOT  PAID", "\t\"never paid\"", " unpaid"][..]),
        (NOT_DONE, &["\tdeclined", " paid=false", " paid: no", " | paid plan", "\t0 paid"]),
        (DONE, &["\tpaid", "\tdeclined, then paid", " failed 2 times, then paid", " not failed"]),
        (NOT_DONE, &["  not  authorized", "\tunauthorised", "\tauthorized by Ann"]),
        (DONE, &["\trefunded", " not pending"]),
        (DECLINED, &[" declined", "\tfailed", " not paid", "\tunpaid"]),
        (&["settle", "--done", "--status", "303"], &[" paid", " declined"]),
    ] {
        let mut file = String::new();

        for rest in rests {
            number += 1;
            let id = plant(&shop.store, number, attempt(HOUR)).await;
            file += &format!("{}{rest}\n", &id[..32]);
        }
        let told = records(&shop.fleet, "", command, file).await;

        let settled = told.stdout.matches(" is settled").count();
        assert_eq!(told.code, Some(0), "{told:?}");
        assert_eq!(settled, rests.len(), "{told:?}");
        assert!(!told.stderr.contains("has the status"), "{told:?}");
    }
}

#[tokio::test]
async fn done_settles_lines_with_the_status_pending_and_warns_once() {
    let shop = Shop::start(Safety::Guarded).await;
    let mut number = 0;
    for command in [DONE, DECLINED] {
        let mut file = String::new();

        for rest in ["", "\tPending", " 1200 pending"] {
            number += 1;
            file += &format!("{}{rest}\n", plant(&shop.store, number, attempt(HOUR)).await);
        }
        let told = records(&shop.fleet, "", &[command, &["--json"]].concat(), file).await;

        assert_eq!(told.code, Some(0), "{told:?}");
        assert_eq!(told.json()["settled"], 3, "{told:?}");
        assert_eq!(told.stderr.matches("`pending`").count(), 1, "{told:?}");
        assert!(told.stderr.contains("warning: line 2 has the status `pending` (2 of 3 lines)"));
    }
}
