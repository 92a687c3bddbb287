//! The `Redlock` of each `Once` in this process, so that `serve` can finish the calls of all.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use redlock_core::Redlock;

static REDLOCKS: Mutex<Vec<Weak<Redlock>>> = Mutex::new(Vec::new());

/// Lists `redlock` for as long as the returned value or one of its clones exists.
pub(super) fn register(redlock: Redlock) -> Arc<Redlock> {
    let redlock = Arc::new(redlock);
    let mut redlocks = REDLOCKS.lock();
    // A handler may create a `Once` for each request, so search the list only before it would grow.
    if redlocks.len() == redlocks.capacity() {
        redlocks.retain(|redlock| redlock.strong_count() > 0);
    }
    redlocks.push(Arc::downgrade(&redlock));
    redlock
}

/// Returns the `Redlock` of each `Once`, and of each call that is still storing its outcome.
#[cfg(feature = "serve")]
pub(crate) fn all() -> Vec<Redlock> {
    let listed: Vec<_> = REDLOCKS.lock().iter().filter_map(Weak::upgrade).collect();
    listed.into_iter().map(Arc::unwrap_or_clone).collect()
}
