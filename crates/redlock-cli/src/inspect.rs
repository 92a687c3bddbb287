//! `redlock inspect`: shows who holds a key.

use std::fmt::Write;

use futures_util::future::join_all;
use redlock_core::status::{Inspection, ServerAnswer, ServerReport};
use redlock_core::{Key, LockError, Redlock};
use serde_json::json;

use crate::failure::Failure;
use crate::report::{Report, printable};
use crate::retry::{is_decided, retry_until};

/// The maximum number of permits that a key can have.
const MAX_PERMITS: u32 = 1_000;

pub(crate) async fn report(key: &str, redlock: &Redlock) -> Result<Report, Failure> {
    let inspection = inspect(key, redlock).await?;
    let slots = slots(key, &inspection, redlock).await;
    let text = describe(key, &inspection, &slots);
    let answer = |server: &ServerReport| {
        let answer = server.answer.to_string();
        json!({ "server": server.server, "answer": answer })
    };
    let json = json!({
        "key": key,
        "locked": inspection.held,
        "holder": inspection.holder.as_deref(),
        "free_in_ms": inspection.free_in.map(|free_in| free_in.as_millis()),
        "slots": slots.iter().map(|(slot, _)| slot).collect::<Vec<_>>(),
        "servers": inspection.servers.iter().map(answer).collect::<Vec<_>>(),
    });
    let mut report = Report { code: 0, text, json };
    add_hashed_key(&mut report, key, redlock).await;
    for server in &inspection.servers {
        let _infallible = write!(report.text, "\n  {server}");
    }
    Ok(report)
}

/// Adds the hashed form of `name` and its holder to the report, if that hashed key is held. A lock
/// layer hashes some names before it locks them, so the lock that the user is looking for may be
/// stored under the hashed key.
pub(crate) async fn add_hashed_key(report: &mut Report, name: &str, redlock: &Redlock) {
    let key = Key::hashed(name);
    let key = String::from_utf8_lossy(key.as_bytes());
    if key == name {
        return;
    }
    // Ignore an error here. The hashed key may belong to another group, and an outage of that group
    // must not fail the command.
    let Ok(inspection) = inspect(&key, redlock).await else { return };
    let slots = slots(&key, &inspection, redlock).await;
    if inspection.held || !slots.is_empty() {
        let held = describe(&key, &inspection, &slots);
        let _infallible = write!(report.text, ". A lock layer hashes this name, and {held}");
        report.json["hashed_key"] = json!(key);
    }
}

/// Asks the servers for the holder, and retries until all servers have answered or the time for
/// retries is up.
pub(crate) async fn inspect(key: &str, redlock: &Redlock) -> Result<Inspection, LockError> {
    let is_final = |result: &Result<Inspection, LockError>| match result {
        Ok(found) => found.servers.iter().all(|server| server.answer != ServerAnswer::NoAnswer),
        Err(_) => is_decided(result),
    };
    retry_until(async || redlock.inspect(key).await, is_final).await
}

/// Returns the locked slots of a key that is not locked itself. Permits, readers and a writer each
/// lock a slot, such as `KEY#0`, `KEY#r0` or `KEY#w`.
pub(crate) async fn slots(
    key: &str,
    inspection: &Inspection,
    redlock: &Redlock,
) -> Vec<(String, Inspection)> {
    if inspection.held {
        return Vec::new();
    }
    let permits = (0..MAX_PERMITS).map(|slot| slot.to_string());
    let readers = (0..redlock.config().max_readers()).map(|slot| format!("r{slot}"));
    let slots = permits.chain(readers).chain(["w".into()]).map(async |slot| {
        let slot = format!("{key}#{slot}");
        let inspection = redlock.inspect(&slot).await.ok()?;
        inspection.held.then_some((slot, inspection))
    });
    join_all(slots).await.into_iter().flatten().collect()
}

/// A sentence about the holder, without a full stop.
pub(crate) fn describe(
    key: &str,
    inspection: &Inspection,
    slots: &[(String, Inspection)],
) -> String {
    let key = printable(key);
    if !inspection.held {
        let slots = slots.iter().map(|(slot, inspection)| {
            format!("{} is locked by {}", printable(slot), holder(inspection))
        });
        return match &*slots.collect::<Vec<_>>() {
            [] => format!("{key} is free"),
            slots => format!("{key} itself is free, but {}", slots.join(", ")),
        };
    }
    let holder = holder(inspection);
    match inspection.free_in {
        Some(free_in) => {
            format!(
                "{key} is locked by {holder} for another {free_in:.1?}, or longer if it is renewed"
            )
        }
        None => format!("{key} is locked by {holder}, and does not expire"),
    }
}

pub(crate) fn holder(inspection: &Inspection) -> &str {
    inspection.holder.as_deref().unwrap_or("another program")
}
