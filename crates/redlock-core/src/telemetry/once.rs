//! Detects that the application has installed a new metrics recorder.

#[cfg(feature = "metrics")]
use std::{
    ptr,
    sync::atomic::{AtomicUsize, Ordering},
};

/// Runs a function once for each metrics recorder. A plain `Once` is not enough, because the
/// application may install its recorder at any time.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct OncePerRecorder {
    /// The memory address of the recorder at the last call, for each version of `metrics`. That
    /// crate offers no other way to tell an installed recorder from the no-op recorder that it uses
    /// until then.
    #[cfg(feature = "metrics")]
    seen: [AtomicUsize; 2],
}

impl OncePerRecorder {
    /// Calls `publish` on the first call, and whenever a recorder has changed since the last call.
    /// Does nothing if the `metrics` feature is off. If several threads call this method at the
    /// same time, each of them may call `publish`.
    #[inline]
    pub fn call(&self, publish: impl FnOnce()) {
        #[cfg(feature = "metrics")]
        {
            let newer = metrics::with_recorder(|recorder| ptr::from_ref(recorder).addr());
            let older = metrics_0_24::with_recorder(|recorder| ptr::from_ref(recorder).addr());
            if self.seen[0].load(Ordering::Relaxed) != newer
                || self.seen[1].load(Ordering::Relaxed) != older
            {
                publish();
                self.seen[0].store(newer, Ordering::Relaxed);
                self.seen[1].store(older, Ordering::Relaxed);
            }
        }
        #[cfg(not(feature = "metrics"))]
        let _ = (self, publish);
    }
}
