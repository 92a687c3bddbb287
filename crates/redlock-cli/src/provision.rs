//! `redlock provision`: lets newly created servers grant locks without a quarantine.

use redlock_core::{Provisioned, Redlock, Safety};
use serde_json::json;

use crate::failure::{Failure, LOCKED};
use crate::list::held_keys;
use crate::prefix::Prefix;
use crate::report::{Report, printable};
use crate::retry::{is_decided, retry_until};

pub(crate) async fn report(redlock: &Redlock, prefix: &Prefix) -> Result<Report, Failure> {
    let provisioned = match held_key(redlock, prefix).await {
        None => retry_until(async || redlock.provision().await, is_decided).await?,
        Some(_) if is_in_use(redlock).await => Provisioned::InUse,
        Some(key) => {
            let message = format!(
                "the servers are not new, because {} is locked there, and nothing was changed. They may have forgotten \
                 other locks: run `redlock doctor --wait`, which waits for the end of the quarantine",
                printable(&String::from_utf8_lossy(&key))
            );
            return Err(Failure::new(LOCKED, message));
        }
    };
    let is_new = provisioned == Provisioned::New;
    let text = match is_new {
        true => "the servers are new, and vote now",
        false => "the servers were in use already, and nothing was changed",
    };
    Ok(Report { code: 0, text: text.into(), json: json!({ "provisioned": is_new }) })
}

/// A key that shows that the servers are not new. Holders set their keys again on a server that has lost them.
async fn held_key(redlock: &Redlock, prefix: &Prefix) -> Option<Vec<u8>> {
    let config = redlock.config();
    if config.safety() != Safety::Guarded {
        return None;
    }
    let longer = prefix.others.iter().filter(|other| other.len() > config.key_prefix().len());
    let is_own = |key: &Vec<u8>| !longer.clone().any(|other| key.starts_with(other));
    held_keys(config).await.into_iter().find(is_own)
}

async fn is_in_use(redlock: &Redlock) -> bool {
    let votes = async || {
        redlock.health().await.is_ok_and(|groups| groups.iter().any(|group| group.voting() > 0))
    };
    retry_until(votes, |votes| *votes).await
}
