//! One term of a leader.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::SetOnce;

use crate::error::LockError;
use crate::lease::{Lease, LeaseState};

/// One period in which this process leads. [`Election::run`](crate::election::Election::run) passes
/// a `Term` to the work.
///
/// A `Term` is cheap to clone, and dereferences to the [`Lease`] of its lock. Tasks that outlive
/// the work have to call [`ensure`](Self::ensure) to check that this process still leads. Do not
/// use [`is_lost`](Lease::is_lost) for that check, because it stays `false` after a term that has
/// ended normally.
///
/// A clone does not keep the lock after the term has ended, because a forgotten clone would
/// otherwise delay the next leader.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlock_core::LockError> {
/// # let redlock = redlock_core::Redlock::in_memory();
/// let work = |term: redlock_core::election::Term| async move { (term.is_lost(), term.fencing_token()) };
/// let (is_lost, _token) = redlock.election("mailer").run(work).await?;
/// assert!(!is_lost);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Term {
    lease: Lease,
    /// The longest validity that a term of this election can have.
    longest: Duration,
    resigned: Arc<SetOnce<()>>,
}

impl Term {
    pub(super) fn new(lease: Lease, longest: Duration) -> Self {
        Self { lease, longest, resigned: Arc::default() }
    }

    /// Checks that this process leads for at least `remaining` from now on. Call it right before
    /// work that can't be undone. It sends no command to the servers.
    ///
    /// The term's lock is renewed each time a third of its time to live has passed, so `remaining`
    /// should be at most half of the time to live. With the default of 10 seconds, ask for at most
    /// 5 seconds.
    ///
    /// If the check fails, the term ends, as after [`resign`](Self::resign). The work can therefore
    /// return the error with `?`: `run` discards that output, and this process becomes a candidate
    /// again.
    ///
    /// There is one exception. If `remaining` is longer than the time to live minus the allowed
    /// clock drift, the check can never pass, and its error does not end the term. If the work
    /// returns that error, [`run`](crate::election::Election::run) passes it on to its caller.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlock_core::LockError> {
    /// # let redlock = redlock_core::Redlock::in_memory();
    /// use std::time::Duration;
    /// use redlock_core::election::Term;
    /// use redlock_core::LockError;
    ///
    /// async fn send_mail(term: Term) -> Result<(), LockError> {
    ///     term.ensure(Duration::from_secs(2))?;
    ///     // send the mail, which takes up to two seconds
    ///     Ok(())
    /// }
    ///
    /// redlock.election("mailer").run(send_mail).await??;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// The same as for [`Lease::ensure`], and [`Lost`](crate::ErrorKind::Lost) if the term was
    /// resigned.
    pub fn ensure(&self, remaining: Duration) -> Result<(), LockError> {
        if self.is_resigned() {
            return Err(LockError::released());
        }
        let ensured = self.lease.ensure(remaining);
        if ensured.is_err() && remaining <= self.longest {
            self.resign();
        }
        ensured
    }

    /// Ends the term. The work is cancelled at its next `await`, and the lock is released. This
    /// process then pauses, so that the other candidates can take over, and afterwards becomes a
    /// candidate again.
    ///
    /// The pause lasts as long as the longest
    /// [`retry_interval`](crate::config::ConfigBuilder::retry_interval), or the election's time to
    /// live if that is shorter, plus a short margin. By default, that is 3 s plus 50 ms. If the
    /// work resigns and then returns before its next `await`, its output is dropped, and the
    /// election continues.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlock_core::LockError> {
    /// # let redlock = redlock_core::Redlock::in_memory();
    /// use redlock_core::election::Term;
    ///
    /// let resigns = redlock.election("mailer").run(|term: Term| async move {
    ///     term.resign();
    ///     std::future::pending::<()>().await;
    /// });
    /// let next = redlock.election("mailer").run(|_term| async { "the next leader" });
    /// tokio::select! {
    ///     biased;
    ///     _ = resigns => unreachable!(),
    ///     next = next => assert_eq!(next?, "the next leader"),
    /// }
    /// # Ok(()) }
    /// ```
    pub fn resign(&self) {
        let _new_or_resigned = self.resigned.set(());
    }

    pub(super) fn is_resigned(&self) -> bool {
        self.resigned.initialized()
    }

    /// Waits until the term is over, because the lock was lost, the term was resigned, or the work
    /// has returned. Tasks that the work has spawned can await this method to end together with the
    /// term.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlock_core::LockError> {
    /// # let redlock = redlock_core::Redlock::in_memory();
    /// # use redlock_core::election::Term;
    /// let spawn = |term: Term| async { tokio::spawn(async move { term.ended().await }) };
    /// let spawned = redlock.election("mailer").run(spawn).await?;
    /// spawned.await.unwrap(); // ends with the term
    /// # Ok(()) }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn ended(&self) {
        let is_over =
            |state| matches!(state, LeaseState::Lost(_) | LeaseState::Released).then_some(());
        tokio::select! {
            biased;
            () = self.lease.0.wait_for(is_over) => {}
            () = self.resigned.wait() => {}
        }
    }
}

impl Deref for Term {
    type Target = Lease;

    fn deref(&self) -> &Lease {
        &self.lease
    }
}
