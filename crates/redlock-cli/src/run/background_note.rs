//! The note that a command has ended, and that only its background processes keep its lock. The key
//! looks the same as while the command runs, so the machine also locks `KEY#background`, or
//! `KEY#SLOT#background` for a permit.

use std::convert::Infallible;
use std::sync::Arc;

use futures_util::future::join_all;
use redlock_core::locks::IntoKey;
use redlock_core::{Key, Redlock};
use tokio::time::sleep;

/// The key is hashed if necessary, because the suffix can make it too long.
fn note_key(key: &str) -> Key {
    Key::hashed(format!("{key}#background"))
}

/// Keeps the note for this key until the future is dropped. The note only explains a skipped run, so
/// a note that is refused or lost does not affect the command.
pub(super) async fn note_background(key: &str, redlock: &Redlock) -> Infallible {
    loop {
        if let Ok(note) = redlock.try_lock(note_key(key)).await {
            note.lost().await;
        }
        sleep(redlock.config().ttl()).await;
    }
}

/// Finds one of these keys that only background processes keep locked. Returns it with its holder.
pub(super) async fn kept_by_background(
    keys: Vec<String>,
    redlock: &Redlock,
) -> Option<(String, Arc<str>)> {
    let kept = keys.into_iter().map(async |key| {
        let noted_by = holder_of(note_key(&key), redlock).await?;
        let holder = holder_of(key.as_str(), redlock).await?;
        // The note of a `redlock` that was killed can outlast its lock.
        (holder == noted_by).then_some((key, holder))
    });
    join_all(kept).await.into_iter().flatten().next()
}

async fn holder_of(key: impl IntoKey, redlock: &Redlock) -> Option<Arc<str>> {
    let inspection = redlock.inspect(key).await.ok()?;
    inspection.holder.filter(|_| inspection.held)
}
