//! `redlock provision`: lets newly created servers grant locks without a quarantine.

use redlock_core::__private::RedlockExt;
use redlock_core::Redlock;
use redlock_core::config::Safety;
use redlock_core::status::{GroupHealth, Provisioned};
use serde_json::json;
use tokio::time::Instant;

use crate::doctor::wait_for_all;
use crate::failure::{Failure, LOCKED, UNAVAILABLE};
use crate::list::held_keys;
use crate::prefix::Prefix;
use crate::quarantine::{is_quarantined, longest_lock};
use crate::report::{Report, print_message, printable};
use crate::retry::{is_decided, retry_until};

pub(crate) async fn report(redlock: &Redlock, prefix: &Prefix) -> Result<Report, Failure> {
    if redlock.config().safety() == Safety::Guarded && prefix.is_used != Some(false) {
        outlast_forgotten_locks(redlock, prefix).await?;
    }
    let provisioned = retry_until(async || redlock.provision_for_cli().await, is_decided).await?;
    let is_new = provisioned == Provisioned::New;
    let text = if is_new {
        "the servers are new, and vote now"
    } else {
        "the servers were in use already, and nothing was changed"
    };
    Ok(Report { code: 0, text: text.into(), json: json!({ "provisioned": is_new }) })
}

/// Checks that the servers are really new: watches them for the longest lifetime of a lock, and
/// fails if a lock appears. Servers that have lost their data look new too, but a running process
/// may still hold a lock that they have forgotten. Within the lifetime of a lock, such a holder
/// either sets its key again, which this function sees, or loses the lock.
async fn outlast_forgotten_locks(redlock: &Redlock, prefix: &Prefix) -> Result<(), Failure> {
    if !stays_in_quarantine(redlock).await? {
        return Ok(());
    }
    let config = redlock.config();
    let lifetime = longest_lock(config).await;
    print_message(&format!(
        "a service or job has already used these servers: looking for its locks for {lifetime:.0?}"
    ));
    let longer = prefix.others.iter().filter(|other| other.len() > config.key_prefix().len());
    let is_own = |key: &Vec<u8>| !longer.clone().any(|other| key.starts_with(other));
    let start = Instant::now();
    loop {
        let is_last = start.elapsed() >= lifetime;
        let (keys, is_complete) = held_keys(config).await;
        if !stays_in_quarantine(redlock).await? {
            return Ok(());
        }
        if let Some(key) = keys.into_iter().find(is_own) {
            let message = format!(
                "the servers are not new, because {} is locked there, and nothing was changed. They may have forgotten \
                 other locks: run `redlock doctor --wait`, which waits for the end of the quarantine",
                printable(&String::from_utf8_lossy(&key))
            );
            return Err(Failure::new(LOCKED, message));
        }
        if !is_complete {
            print_message(
                "the servers have too many keys to search, or the user lacks +scan +getrange, so \
                 the quarantine is not skipped",
            );
            wait_for_all(redlock).await;
            return Ok(());
        }
        if is_last {
            return Ok(());
        }
    }
}

/// Returns `true` if all servers stay in quarantine for two seconds, and `false` if a server votes.
/// Fails in any other case, as when a server does not answer and no other votes.
async fn stays_in_quarantine(redlock: &Redlock) -> Result<bool, Failure> {
    let votes = |groups: &Vec<GroupHealth>| groups.iter().any(|group| group.voting() > 0);
    let groups = retry_until(async || redlock.health().await.unwrap_or_default(), votes).await;
    let mut servers = groups.iter().flat_map(|group| &group.servers);
    match servers.find(|server| !is_quarantined(server)) {
        Some(_) if votes(&groups) => Ok(false),
        Some(server) => {
            let message = format!(
                "servers can be provisioned only while all of them accept this process: {server}"
            );
            Err(Failure::new(UNAVAILABLE, message))
        }
        None => Ok(true),
    }
}
