//! `redlock finish-resharding`: finishes moving keys to other groups of servers.

use redlock_core::Redlock;
use serde_json::json;

use crate::failure::{Failure, USAGE};
use crate::report::Report;
use crate::retry::{is_decided, retry_until};

/// Even a run that has changed nothing gives this advice, because an earlier run may have changed
/// servers.
const AFTER_FAILURE: &str = ". The servers may already refuse the old settings, so repair the fault and repeat this \
                             command. Go back only if `redlock doctor` with the old settings says that keys can be \
                             locked";

pub(crate) async fn report(redlock: &Redlock) -> Result<Report, Failure> {
    if redlock.config().previous().next().is_none() {
        let message = "`previous` (REDLOCK_PREVIOUS) is not set; set it to the old servers, as in your services";
        return Err(Failure::new(USAGE, message));
    }
    if let Err(error) = retry_until(async || redlock.finish_resharding().await, is_decided).await {
        let mut failure = Failure::from(error);
        failure.message += AFTER_FAILURE;
        return Err(failure);
    }
    let text = "the resharding has ended: the servers accept processes without `previous` (REDLOCK_PREVIOUS)";
    Ok(Report { code: 0, text: text.into(), json: json!({ "finished": true }) })
}
