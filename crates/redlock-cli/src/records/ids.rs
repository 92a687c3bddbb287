//! The ids of records, from arguments or from standard input.

use std::collections::HashSet;
use std::io::{IsTerminal, Read, stdin};

use tokio::task::spawn_blocking;
use tower_redlock::idempotency::{InvalidRecordId, RecordId};

use crate::failure::{Failure, OS_ERROR, USAGE};

/// Enough for 100,000 lines of `redlock records list`.
const MOST_BYTES: u64 = 16 << 20;

/// Accepts quotes, as in JSON and in an `Idempotency-Key`.
pub(super) fn parse(text: &str) -> Result<RecordId, InvalidRecordId> {
    text.trim().trim_matches('"').parse()
}

/// Returns each id once. Without arguments, or with `-`, they come from standard input.
pub(super) async fn read(arguments: &[String]) -> Result<Vec<RecordId>, Failure> {
    let mut ids = match arguments {
        [] if stdin().is_terminal() => {
            return Err(Failure::new(USAGE, "name the ids, or pipe them in, one on each line"));
        }
        [] => of_lines(&input().await?),
        [only] if only == "-" => of_lines(&input().await?),
        // Errors don't quote their text, which may be a misplaced URL with a password.
        _ => (1..)
            .zip(arguments)
            .map(|(at, id)| parse(id).map_err(|error| format!("id {at}: {error}")))
            .collect(),
    }
    .map_err(|error| Failure::new(USAGE, format!("nothing was settled: {error}")))?;
    let mut seen = HashSet::new();
    ids.retain(|id| seen.insert(*id));
    Ok(ids)
}

async fn input() -> Result<String, Failure> {
    let reading = spawn_blocking(|| {
        let mut bytes = Vec::new();
        stdin().take(MOST_BYTES + 1).read_to_end(&mut bytes).map(|_| bytes)
    });
    let bytes = reading.await.map_err(|error| Failure::new(OS_ERROR, error.to_string()))??;
    if bytes.len() as u64 > MOST_BYTES {
        return Err(Failure::new(USAGE, "standard input has more than 16 MB: split the ids"));
    }
    Ok(String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').into())
}

/// Reads the first word of each line, so that lines of `redlock records list` work too.
fn of_lines(text: &str) -> Result<Vec<RecordId>, String> {
    let of_line = |(at, line): (usize, &str)| {
        let mut words = line.split_whitespace().map(parse);
        let first = words.next()?.map_err(|error| format!("line {at} begins with an {error}"));
        let several = || Err(format!("line {at} has several ids: write one on each line"));
        Some(if words.any(|word| word.is_ok()) { several() } else { first })
    };
    (1..).zip(text.lines()).filter_map(of_line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_has_one_id_in_any_usual_spelling() {
        let id = "0a".repeat(32);
        let text = format!("{id}\r\n\n  \"{id}\"\n{}\t2026-01-01T00:00:00Z  5m", id.to_uppercase());
        assert_eq!(of_lines(&text).unwrap(), [id.parse().unwrap(); 3]);
        for line in [format!("{id} {id}"), format!("{id},{id}"), id[1..].into(), "id".into()] {
            let error = of_lines(&format!("{id}\n{line}")).unwrap_err();
            assert!(error.starts_with("line 2 "), "{error}");
        }
    }
}
