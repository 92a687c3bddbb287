//! `redlock records list` and `redlock records show`. Neither takes a lock.

use std::error::Error;
use std::time::{Duration, SystemTime};

use humantime::{format_duration, format_rfc3339_seconds};
use serde_json::{Value, json};
use tower_redlock::idempotency::{Attempt, Entry, RecordId, RecordStore};

use super::store::in_time;
use crate::failure::{Failure, NO_REQUEST};
use crate::report::{Format, Report, print_message};

/// The last second that RFC 3339 can express.
const END_OF_9999: u64 = 253_402_300_799;

/// Returns up to `limit` unfinished requests, the oldest first. Aliases come last in a store, so they hide none.
pub(crate) async fn unfinished(
    store: &impl RecordStore,
    limit: usize,
) -> Result<Vec<(RecordId, Attempt)>, Box<dyn Error + Send + Sync>> {
    let mut attempts = store.unfinished(limit).await?;
    attempts.retain(|(_, attempt)| attempt.alias_of().is_none());
    Ok(attempts)
}

/// The time since the first attempt of a request.
pub(crate) fn age(attempt: &Attempt) -> Duration {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    Duration::from_secs(now.saturating_sub(attempt.started_at))
}

/// Standard output has only the requests, so that it can be piped into `settle`.
pub(super) async fn list(
    store: &impl RecordStore,
    name: &str,
    older_than: Duration,
    limit: usize,
    format: &Format,
) -> Result<u8, Failure> {
    let mut requests = in_time(name, unfinished(store, limit.saturating_add(1))).await?;
    let all = requests.len();
    requests.retain(|(_, attempt)| age(attempt) >= older_than);
    let is_complete = requests.len() <= limit;
    requests.truncate(limit);
    let line = |(id, attempt): &(RecordId, Attempt)| {
        format!("{id}  {}  {} ago", time(attempt.started_at), format_duration(age(attempt)))
    };
    let text = requests.iter().map(line).collect::<Vec<_>>().join("\n");
    let listed: Vec<_> = requests.iter().map(|(id, attempt)| json_of(id, attempt)).collect();
    let json = json!({ "requests": listed, "complete": is_complete });
    let code = Report { code: 0, text, json }.print(format)?;
    if !format.json {
        let count = match requests.len() {
            1 => "1 unfinished request".into(),
            count => format!("{count} unfinished requests"),
        };
        let more = match all {
            0 => ". If your service keeps its records elsewhere, set --store",
            _ if !is_complete => ", and more beyond --limit",
            _ if all > requests.len() => ", and more recent ones",
            _ => "",
        };
        print_message(&format!("{count} in {name}{more}"));
    }
    Ok(code)
}

pub(super) async fn show(
    store: &impl RecordStore,
    name: &str,
    id: &RecordId,
) -> Result<Report, Failure> {
    let entry = in_time(name, store.find(id)).await?;
    let (state, mut text) = describe(id, entry.as_ref(), name);
    let mut json = json!({ "id": id.to_string() });
    match &entry {
        Some(Entry::Unfinished(attempt)) => match attempt.alias_of() {
            Some(request) => json["alias_of"] = json!(request.to_string()),
            None => {
                json = json_of(id, attempt);
                text += &format!(
                    "\n  first attempt: {}, {} ago\n  expires: {}",
                    time(attempt.started_at),
                    format_duration(age(attempt)),
                    time(attempt.expires_at)
                );
            }
        },
        Some(Entry::Finished(record)) => {
            json["status"] = json!(record.status.as_u16());
            json["has_body"] = json!(record.body.is_some());
            json["expires_at"] = json!(record.expires_at);
            text += &format!("\n  expires: {}", time(record.expires_at));
        }
        _ => {}
    }
    json["state"] = json!(state);
    Ok(Report { code: if entry.is_some() { 0 } else { NO_REQUEST }, text, json })
}

/// Returns the state of an entry for scripts, and a sentence for people.
pub(super) fn describe(id: &RecordId, entry: Option<&Entry>, name: &str) -> (&'static str, String) {
    let (state, text) = match entry {
        None => ("missing", format!("has no record in {name}")),
        Some(Entry::Unfinished(attempt)) => match attempt.alias_of() {
            Some(request) => {
                ("alias", format!("is only an alias: its request has the id {request}"))
            }
            None => ("unfinished", "is unfinished: it is running, or was interrupted".into()),
        },
        Some(Entry::Finished(record)) => {
            let retries = if record.body.is_some() { "that response" } else { "a 410" };
            let status = record.status.as_u16();
            (
                "finished",
                format!("has finished with the status {status}, and retries get {retries}"),
            )
        }
        Some(_) => ("unknown", "has a state that this version does not know".into()),
    };
    (state, format!("{id} {text}"))
}

fn json_of(id: &RecordId, attempt: &Attempt) -> Value {
    json!({ "id": id.to_string(), "started_at": attempt.started_at, "expires_at": attempt.expires_at })
}

fn time(unix_seconds: u64) -> String {
    let since_epoch = Duration::from_secs(unix_seconds.min(END_OF_9999));
    format_rfc3339_seconds(SystemTime::UNIX_EPOCH + since_epoch).to_string()
}
