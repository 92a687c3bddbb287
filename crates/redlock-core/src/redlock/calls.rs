//! The calls of `tower_redlock::once::Once` for which `finish_jobs` waits.

use tokio::sync::watch;

use super::Redlock;

/// Makes [`Redlock::finish_jobs`] wait until this value and all its clones are dropped.
#[derive(Clone, Debug)]
pub struct RunningCall(watch::Receiver<bool>);

impl RunningCall {
    /// Returns whether `finish_jobs` refuses new calls.
    #[must_use]
    pub fn is_refused(&self) -> bool {
        *self.0.borrow()
    }

    /// Waits until `finish_jobs` refuses new calls.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn refused(&mut self) {
        let _refused_or_gone = self.0.wait_for(|is_refused| *is_refused).await;
    }
}

impl Redlock {
    /// Registers a call. The caller checks [`RunningCall::is_refused`] afterwards, so a concurrent
    /// `finish_jobs` either waits for the call or has refused it.
    pub(crate) fn begin_call(&self) -> RunningCall {
        RunningCall(self.context.refuses_calls.subscribe())
    }

    /// Refuses new calls, and waits for those that are running.
    pub(super) async fn finish_calls(&self) {
        let calls = &self.context.refuses_calls;
        calls.send_replace(true);
        calls.closed().await;
    }
}
