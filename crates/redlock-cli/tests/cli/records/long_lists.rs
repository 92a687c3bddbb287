//! Lists of more than one page, and of very many ids.

use std::collections::HashSet;
use std::fs;
use std::io::{Seek, Write};

use redlock_core::config::Safety;
use tokio::io::AsyncReadExt;
use tower_redlock::__private::RedisRecordsExt;
use tower_redlock::records::RecordStore;

use super::{PREFIX, Shop};
use crate::with_servers;

const KEYS: &str = "shop:{redlock}:records:";

fn id(number: usize) -> String {
    format!("{number:064x}")
}

/// Stores the requests from 1 to `count`, of which `per_second` begin in each second.
async fn plant_many(shop: &Shop, count: usize, per_second: usize) {
    let script = "for n = 1, ARGV[2] do \
        local id, start = string.format('%064x', n), math.ceil(n / ARGV[3]) \
        redis.call('HSET', ARGV[1] .. id, 'version', 1, 'state', 'attempt', 'token', 0, 'started_at', start, \
        'fingerprint', string.rep('f', 32), 'expires_at', '99999999999') \
        redis.call('ZADD', ARGV[1] .. 'unfinished', start, id) end";
    let count = count.to_string();
    shop.fleet[0].run(&["EVAL", script, "0", KEYS, &count, &per_second.to_string()]).await;
}

/// `records list` prints this listing. Here it shares a connection with the removals, so that some
/// of them fall between any two pages.
#[tokio::test]
async fn no_request_is_skipped_while_others_are_settled() {
    for per_second in [1, 100, 3_000] {
        let shop = Shop::start(Safety::Guarded).await;
        plant_many(&shop, 3_000, per_second).await;
        // The first request of a page, its last one, and those between them.
        let is_settled = |number: &usize| *number <= 500 && matches!(number % 50, 0 | 1 | 25);
        let settle = async {
            for number in (1..=3_000).filter(is_settled) {
                shop.store.abort(&id(number).parse().unwrap(), None).await.unwrap();
            }
        };

        let (listing, ()) = tokio::join!(shop.store.listing(usize::MAX), settle);

        let listed: HashSet<_> =
            listing.unwrap().attempts.iter().map(|(id, _)| id.to_string()).collect();
        let unfinished = (1..=3_000).filter(|number| !is_settled(number));
        let skipped: Vec<_> = unfinished.filter(|number| !listed.contains(&id(*number))).collect();
        assert!(skipped.is_empty(), "{per_second} in a second: {skipped:?}");
    }
}

#[tokio::test]
async fn a_list_of_several_pages_has_each_request_once_and_says_whether_it_is_complete() {
    let shop = Shop::start(Safety::Guarded).await;
    plant_many(&shop, 750, 400).await;

    for (limit, is_complete) in [(750, true), (749, false), (250, false)] {
        let json = shop.run(&["list", "--json", "--limit", &limit.to_string()]).await.json();

        let requests = json["requests"].as_array().unwrap();
        let listed: Vec<_> = requests.iter().map(|one| one["id"].as_str().unwrap()).collect();
        assert_eq!(listed, (1..=limit).map(id).collect::<Vec<_>>());
        assert_eq!(json["complete"], is_complete);
    }
}

/// Returns the most kilobytes that `settle` has needed for references that match no request. The
/// output is larger than a pipe, so the command still runs while most of it is read.
async fn peak_memory(shop: &Shop, options: &[&str]) -> u64 {
    let mut input = tempfile::tempfile().unwrap();
    let references: String = (0..50_000).map(|number| format!("{number:032x}\n")).collect();
    input.write_all(references.as_bytes()).unwrap();
    input.rewind().unwrap();
    let mut settle = with_servers(&shop.fleet, &["records", "settle", "--done"]);
    settle.args(["--key-prefix", PREFIX]).args(options).stdin(input);
    let mut child = settle.spawn().unwrap();
    let status = format!("/proc/{}/status", child.id().unwrap());
    let mut output = child.stdout.take().unwrap();

    let mut peak = None;
    let mut chunk = Vec::new();
    while (&mut output).take(1 << 20).read_to_end(&mut chunk).await.unwrap() > 0 {
        let status = fs::read_to_string(&status).unwrap();
        let kilobytes = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        peak = peak.max(kilobytes.map(|text| text.trim_end_matches("kB").trim().parse().unwrap()));
        chunk.clear();
    }

    assert_eq!(child.wait().await.unwrap().code(), Some(65));
    peak.unwrap()
}

#[tokio::test]
async fn settle_needs_no_more_memory_for_json_than_for_text() {
    let shop = Shop::start(Safety::Guarded).await;

    let text = peak_memory(&shop, &[]).await;
    let json = peak_memory(&shop, &["--json"]).await;

    println!("{text} kB for text, {json} kB for JSON");
    assert!(json < text + text / 4, "{text} kB for text, {json} kB for JSON");
}
