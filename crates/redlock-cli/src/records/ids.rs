//! The ids and references of requests, from arguments or from standard input.
//!
//! Errors never quote the input, which may be a misplaced URL with a password.

use std::io::{IsTerminal, Read, stdin};

use tokio::task::spawn_blocking;

use super::columns::{Contradictions, has_pending};
use super::reference::Name;
use crate::failure::{Failure, OS_ERROR, USAGE};
use crate::report::print_message;

/// The most bytes that are read from standard input. That is enough for 100,000 lines of
/// `redlock records list`.
const MAX_BYTES: u64 = 20 << 20;

/// Reads the ids and references from the arguments. Without arguments, or with `-`, it reads them
/// from standard input.
pub(super) async fn read(
    arguments: &[String],
    contradictions: Contradictions,
) -> Result<Vec<Name>, Failure> {
    match arguments {
        [] if stdin().is_terminal() => {
            return Err(Failure::new(USAGE, "name the ids, or pipe them in, one on each line"));
        }
        [] => of_file(&input().await?, contradictions),
        [only] if only == "-" => of_file(&input().await?, contradictions),
        _ => (1..)
            .zip(arguments)
            .map(|(at, id)| Name::parse(id).map_err(|error| format!("id {at}: {error}")))
            .collect(),
    }
    .map_err(|error| Failure::new(USAGE, format!("nothing was settled: {error}")))
}

async fn input() -> Result<Vec<u8>, Failure> {
    let reading = spawn_blocking(|| {
        let mut bytes = Vec::new();
        stdin().take(MAX_BYTES + 1).read_to_end(&mut bytes).map(|_| bytes)
    });
    let bytes = reading.await.map_err(|error| Failure::new(OS_ERROR, error.to_string()))??;
    if bytes.len() as u64 > MAX_BYTES {
        return Err(Failure::new(USAGE, "standard input has more than 20 MB: split the ids"));
    }
    Ok(bytes)
}

/// Reads the first word of each line, so that lines of `redlock records list` work too.
///
/// A line of CSV is refused, although its id could be extracted. Another column of that line may
/// say that the request had the opposite outcome to the one that `settle` would store.
fn of_file(bytes: &[u8], contradictions: Contradictions) -> Result<Vec<Name>, String> {
    let text = String::from_utf8_lossy(bytes);
    let text = text.trim_start_matches('\u{feff}');
    let mut names = Vec::new();
    let mut pending = Vec::new();
    for (at, line) in (1..).zip(text.lines()) {
        let mut words = line.split_whitespace().map(Name::parse);
        let Some(first) = words.next() else { continue };
        let first = first.map_err(|_| match fault_of_format(bytes, line) {
            Some(fault) => format!("standard input {fault}"),
            None => format!("line {at} {}", fault_of_line(line, names.is_empty() && has_id(text))),
        })?;
        // Refuse a line that names a second request. If the line begins with a whole id, a later
        // word of 32 digits is not taken for a reference, because it may be something else, such as
        // the provider's own id of the charge.
        let is_another = |word| matches!(word, Name::Id(_)) || matches!(first, Name::Reference(_));
        if words.flatten().any(is_another) {
            let fix = if line.trim().contains('\r') {
                "separate them by line feeds, and not by carriage returns alone"
            } else {
                "write one on each line"
            };
            return Err(format!("line {at} has several ids: {fix}"));
        }
        let rest = line.trim_start().trim_start_matches(|one: char| !one.is_whitespace());
        contradictions.check(rest).map_err(|fault| format!("line {at} {fault}"))?;
        pending.extend(has_pending(rest).then_some(at));
        names.push(first);
    }
    // With `--done`, the status `pending` causes only a warning and not an error. The column may
    // come from the shop's own table, where the status is out of date, and not from the provider.
    if let Some(at) = pending.first() {
        print_message(&format!(
            "warning: line {at} has the status `pending` ({} of {} lines), which does not stop \
             --done. If that is the provider's status, the charge can still be paid or fail, so \
             check its outcome later, and correct your books",
            pending.len(),
            names.len()
        ));
    }
    Ok(names)
}

/// Returns why a line was refused, if the reason is the format of the whole input, such as UTF-16.
fn fault_of_format(bytes: &[u8], line: &str) -> Option<&'static str> {
    Some(match bytes {
        [0xff, 0xfe, ..]
        | [0xfe, 0xff, ..]
        | [1..=127, 0, 1..=127, 0, ..]
        | [0, 1..=127, 0, 1..=127, ..] => {
            "is encoded in UTF-16: save it as UTF-8, or convert it with `iconv -f UTF-16 -t UTF-8`"
        }
        _ if line.contains('\0') || bytes.starts_with(b"PK\x03\x04") => {
            "is not plain text, and may be a spreadsheet or an archive: save the ids as text in UTF-8"
        }
        _ if line.trim_start().starts_with(['{', '[']) => {
            "looks like JSON: pass one id on each line, as `redlock records list` prints them without --json"
        }
        _ => return None,
    })
}

/// Explains a line that does not begin with an id. `is_before_ids` is true if the line comes before
/// the first id of the input, in which case it may be a header.
fn fault_of_line(line: &str, is_before_ids: bool) -> String {
    let first = line.split_whitespace().next().unwrap_or_default().trim_matches('"');
    let is_separator = |one: char| one.is_whitespace() || [',', ';', '|'].contains(&one);
    let columns: Vec<_> = line.split(is_separator).filter(|one| !one.is_empty()).collect();
    if first.len() >= 8 && first.bytes().all(|digit| digit.is_ascii_hexdigit()) && !has_id(line) {
        format!("has {} digits, but an id has 64, and a reference has 32", first.len())
    } else if columns.len() > 1 && columns.iter().any(|column| Name::parse(column).is_ok()) {
        "has several columns: select the rows that have this outcome, and pass only their column of ids".into()
    } else if is_before_ids && !has_id(line) {
        "looks like a header: remove it".into()
    } else {
        "has to begin with an id of 64 hexadecimal digits or a reference of 32, followed by a \
         space or by nothing"
            .into()
    }
}

fn has_id(text: &str) -> bool {
    text.split(|one: char| !one.is_ascii_hexdigit()).any(|digits| Name::parse(digits).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_has_one_id_in_any_usual_spelling() {
        let id = "0a".repeat(32);

        let text = format!("{id}\r\n\n  \"{id}\"\n{}\t2026-01-01T00:00:00Z  5m", id.to_uppercase());

        assert_eq!(
            of_file(text.as_bytes(), Contradictions::OF_NOT_DONE).unwrap(),
            [Name::Id(id.parse().unwrap()); 3]
        );
        let signed = format!("+{}", &id[..31]);
        for line in [
            format!("{id} {id}"),
            format!("{id},{id}"),
            id[1..].into(),
            "id".into(),
            signed,
            ",".into(),
        ] {
            let error = of_file(format!("{id}\n{line}").as_bytes(), Contradictions::OF_NOT_DONE)
                .unwrap_err();
            assert!(error.starts_with("line 2 "), "{error}");
        }
    }
}
