//! `GET /demo/code`: the lines of code that the page shows below its buttons.
//!
//! The lines are cut from the source files that this program was compiled from, so they can't go
//! stale. A pair of comments marks each excerpt, as in mdBook.

use std::collections::BTreeMap;

use axum::Json;
use serde::Serialize;

const BEGIN: &str = "// ANCHOR: ";
const END: &str = "// ANCHOR_END: ";

const SOURCES: [(&str, &str); 8] = [
    ("src/accounts.rs", include_str!("../accounts.rs")),
    ("src/app.rs", include_str!("../app.rs")),
    ("src/payments.rs", include_str!("../payments.rs")),
    ("src/recovery.rs", include_str!("../recovery.rs")),
    ("src/demo/account_lock.rs", include_str!("account_lock.rs")),
    ("src/demo/data_loss.rs", include_str!("data_loss.rs")),
    ("src/demo/redis_servers.rs", include_str!("redis_servers.rs")),
    ("src/demo/without_lock.rs", include_str!("without_lock.rs")),
];

#[derive(Debug, Serialize)]
pub(super) struct Excerpt {
    file: &'static str,
    /// The number of the first line, counted from 1.
    line: usize,
    code: String,
}

/// Returns all excerpts by name.
pub(super) async fn show() -> Json<BTreeMap<&'static str, Excerpt>> {
    let mut excerpts = BTreeMap::new();
    for (file, source) in SOURCES {
        for (index, line) in source.lines().enumerate() {
            let Some((indent, name)) = line.split_once(BEGIN) else { continue };
            let lines = source.lines().skip(index + 1).take_while(|line| !line.contains(END));
            let lines: Vec<_> = lines.map(|line| line.trim_prefix(indent)).collect();
            excerpts.insert(name, Excerpt { file, line: index + 2, code: lines.join("\n") });
        }
    }
    Json(excerpts)
}
