//! The note that a scheduled job has failed. The key looks the same whether the job failed or
//! succeeded, so after a failure the machine locks a second key, `KEY#failed`, for the rest of
//! `--min-hold`.

use std::time::Duration;

use redlock_core::Redlock;

use crate::inspect::holder;
use crate::release::tokens;

/// How long to wait for the note of a previous failure to expire. That note expires a moment after
/// the job's key.
const NOTE_WAIT: Duration = Duration::from_millis(250);

fn failure_key(key: &str) -> String {
    format!("{key}#failed")
}

/// Records that the job has failed, by locking `KEY#failed` for the `rest` of `--min-hold`. The
/// error is a message for the user.
pub(super) async fn note_failure(
    key: &str,
    rest: Duration,
    redlock: &Redlock,
) -> Result<(), String> {
    let noted = redlock.lock(failure_key(key)).min_hold(rest).wait(NOTE_WAIT).await;
    if let Some(error) = noted.err().filter(|error| !error.is_contended()) {
        return Err(format!(
            "can't record that the command failed, so a start within {rest:.0?} will not report the \
             failure: {error}"
        ));
    }
    Ok(())
}

/// Removes the failure note of an earlier run. The note still exists if the job's key was released
/// by hand.
pub(super) async fn forget_failure(key: &str, redlock: &Redlock) {
    let Some(holder) = failed_on(key, redlock).await else { return };
    let note = failure_key(key);
    for token in tokens(&note, Some(&holder), redlock.config()).await.unwrap_or_default() {
        let _released_or_expires = redlock.unlock(&note, &token).await;
    }
}

/// The machine on which the job has failed within `--min-hold`.
pub(super) async fn failed_on(key: &str, redlock: &Redlock) -> Option<String> {
    let note = redlock.inspect(failure_key(key)).await.ok()?;
    note.held.then(|| holder(&note).to_owned())
}
