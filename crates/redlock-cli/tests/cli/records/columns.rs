//! Files in which further columns follow the ids.

use redlock_core::Safety;

use super::{HOUR, Shop, attempt, plant, records};
use crate::SECRET;

const NOT_DONE: &[&str] = &["settle", "--not-done", "--yes"];
const DONE: &[&str] = &["settle", "--done"];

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
        (DONE, "ID declined", "declined"),
        (DONE, &format!("ID\t{SECRET}\tFailed"), "failed"),
        (&["settle", "--done", "--status", "204", "-"], "ID | failed", "failed"),
    ] {
        for name in [&id, &id[..32]] {
            let file = format!("\u{feff}{first}\r\n{}\r\n", line.replace("ID", name));
            let told = records(&shop.fleet, "", command, file).await;
            let cause = format!("line 2 has the status `{status}`");
            assert!(told.code == Some(64) && told.stderr.contains(&cause), "{line}: {told:?}");
        }
    }
    assert_eq!(shop.stored().await, before);
}

#[tokio::test]
async fn columns_that_do_not_plainly_contradict_the_flag_are_ignored() {
    let (shop, mut number) = (Shop::start(Safety::Guarded).await, 0);
    for (command, rests) in [
        (NOT_DONE, &["\t1200", " not paid", "  NOT  PAID", "\t\"never paid\"", " unpaid"][..]),
        (NOT_DONE, &["\tdeclined", " paid=false", " paid: no", " | paid plan", "\t0 paid"]),
        (DONE, &["\tpaid", "\tdeclined, then paid", " failed 2 times, then paid", " not failed"]),
        (&["settle", "--done", "--status", "402"], &[" declined", "\tfailed"]),
    ] {
        let mut file = String::new();
        for rest in rests {
            number += 1;
            let id = plant(&shop.store, number, attempt(HOUR)).await;
            file += &format!("{}{rest}\n", &id[..32]);
        }
        let told = records(&shop.fleet, "", command, file).await;
        let settled = told.stdout.matches(" is settled").count();
        assert_eq!((told.code, settled), (Some(0), rests.len()), "{told:?}");
    }
}
