//! Warns in a debug build about an extractor that may have loaded data before its lock was taken.
//!
//! The only sign of a load is that the extractor had to wait. It may also have waited just to
//! learn an id, so a release build logs nothing.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::task::{Context, Poll};

use parking_lot::Mutex;
use pin_project_lite::pin_project;
use tokio::task::coop::has_budget_remaining;

use crate::lock::{Access, LockScope};

pin_project! {
    /// Runs an extractor, and notes whether it waits. An `async fn` would store its future twice.
    pub(super) struct Watched<'s, F> {
        #[pin]
        extraction: F,
        scope: &'s LockScope,
        has_waited: bool,
    }
}

impl<'s, F> Watched<'s, F> {
    pub(super) fn new(extraction: F, scope: &'s LockScope) -> Self {
        Self { extraction, scope, has_waited: false }
    }
}

impl<F: Future> Future for Watched<'_, F> {
    type Output = (F::Output, StaleCheck);

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        let Poll::Ready(output) = this.extraction.poll(cx) else {
            // Once the task has used up its cooperative budget, even a free mutex is `Pending`.
            *this.has_waited |= cfg!(debug_assertions) && has_budget_remaining();
            return Poll::Pending;
        };
        // Count only now, because the extractor may have taken the lock itself before its load.
        let keys_before = this.has_waited.then(|| this.scope.key_count());
        Poll::Ready((output, StaleCheck { keys_before }))
    }
}

/// The check to make once the extracted value is locked.
pub(super) struct StaleCheck {
    /// The number of keys that the request held after the extractor, or `None` if it did not wait.
    keys_before: Option<usize>,
}

impl StaleCheck {
    /// Warns, once for each `extractor`, if it has waited and the request has locked a key since.
    pub(super) fn finish(self, scope: &LockScope, extractor: &'static str, access: Access) {
        // Names, because a `TypeId` would require extractors to be `'static`.
        static WARNED: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());
        // Holders of permits run side by side, so locking first would not keep their data fresh.
        let protects_data = !matches!(access, Access::Permits(2..));
        if protects_data
            && self.keys_before.is_some_and(|before| before < scope.key_count())
            && WARNED.lock().insert(extractor)
        {
            tracing::warn!(
                extractor,
                "the extractor inside `Locked` waited for something before the lock was taken, so \
                 any data that it loaded may be stale; lock the id first, as in \"Lock, then \
                 load\" in `tower_redlock::guide::keys`"
            );
        }
    }
}
