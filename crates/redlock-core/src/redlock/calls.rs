//! Tracks the running calls of `tower_redlock::once::Once`, so that `finish_jobs` can wait for
//! them.

use tokio::sync::watch;

use super::Redlock;

/// Makes [`Redlock::finish_jobs`] wait until this value and all its clones are dropped.
#[derive(Clone, Debug)]
pub struct RunningCall(watch::Receiver<bool>);

impl RunningCall {
    /// Returns `true` if `finish_jobs` has begun to reject new calls.
    #[must_use]
    pub fn is_refused(&self) -> bool {
        *self.0.borrow()
    }

    /// Waits until `finish_jobs` begins to reject new calls.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn refused(&mut self) {
        let _refused_or_gone = self.0.wait_for(|is_refused| *is_refused).await;
    }
}

impl Redlock {
    /// Registers a call. The caller has to check [`RunningCall::is_refused`] afterwards. In this
    /// order, a concurrent `finish_jobs` either waits for the call, or the caller sees that the
    /// call is rejected.
    pub(crate) fn begin_call(&self) -> RunningCall {
        RunningCall(self.context.refuses_calls.subscribe())
    }

    /// Rejects new calls, and waits until the running calls have ended.
    pub(super) async fn finish_calls(&self) {
        let calls = &self.context.refuses_calls;
        calls.send_replace(true);
        calls.closed().await;
    }
}
