//! Leader election: one process at a time does the work, and another one takes over if it fails.
//!
//! [`Redlock::election`] returns an [`Election`], whose documentation has an example. The period in
//! which one process leads is a [`Term`]. During a term, the leader holds an ordinary lock that is
//! renewed, so a term has the same guarantees and limits as any other lock.

mod leadership;
mod term;

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

pub use self::leadership::{Leadership, Role};
pub use self::term::Term;
use crate::calls::CallGate;
use crate::error::{ErrorKind, LockError};
use crate::guard::Guard;
use crate::key::{IntoKey, InvalidKey, Key};
use crate::lease::{Lease, LostReason};
use crate::redlock::Redlock;
use crate::request::{LockRequest, or_closed};
use crate::tasks::yielding::cooperate;

/// An election among all processes that use the same key. [`run`](Self::run) makes this process a
/// candidate, and [`watch`](Self::watch) reports the leader.
///
/// A leader holds an ordinary lock for each [`Term`]. See
/// [`docs/once/leader-election.md#how-soon-another-process-takes-over`] for how long it takes after
/// each kind of failure until another process leads.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlock_core::LockError> {
/// use std::time::Duration;
/// use redlock_core::election::Term;
/// use redlock_core::{LockError, Redlock};
///
/// /// Runs in one process at a time.
/// async fn send_mails(term: Term) -> Result<u32, LockError> {
///     for _mail in 0..3 {
///         term.ensure(Duration::from_secs(2))?; // before work that can't be undone
///         println!("sent by the leader with the token {:?}", term.fencing_token());
///     }
///     Ok(3)
/// }
///
/// let redlock = Redlock::in_memory();
/// let election = redlock.election("mailer").ttl(Duration::from_secs(10)).label("mailer-1");
/// assert_eq!(election.run(send_mails).await??, 3);
/// # Ok(()) }
/// ```
#[doc = manual_links!("docs/once/leader-election.md#how-soon-another-process-takes-over")]
#[derive(Clone)]
#[must_use = "an election does nothing until it is run or watched"]
pub struct Election {
    redlock: Redlock,
    key: Result<Key, InvalidKey>,
    ttl: Duration,
    label: Option<String>,
    name: &'static str,
    /// The lease of the latest term that this process has won through this `Election` or one of its
    /// clones. [`Leadership`] watches it.
    latest: Arc<watch::Sender<Option<Lease>>>,
}

/// # Leader election
impl Redlock {
    /// Creates an [`Election`]. All processes that use the same key elect one leader among them.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlock_core::LockError> {
    /// # let redlock = redlock_core::Redlock::in_memory();
    /// let answer = redlock.election("mailer").run(|_term| async { 42 }).await?;
    /// assert_eq!(answer, 42);
    /// # Ok(()) }
    /// ```
    pub fn election(&self, key: impl IntoKey) -> Election {
        Election {
            redlock: self.clone(),
            key: key.into_key(),
            ttl: self.config().ttl(),
            label: None,
            name: "",
            latest: Arc::default(),
        }
    }
}

impl Election {
    /// Sets the time to live of the leader's lock. If the leader fails, another process can take
    /// over after this time. It has the same limits as [`LockRequest::ttl`].
    ///
    /// Default: the configured TTL, which is 10 seconds by default.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Sets the label that identifies this process as the leader. Other processes see it in
    /// [`Role::Following`]. A label has 1 to 64 visible ASCII characters, and no `:`. Give each
    /// process its own label.
    ///
    /// Default: the configured label, which by default consists of the host name and the process
    /// id.
    pub fn label(mut self, label: impl Into<String>) -> Self {
        self.label = Some(label.into());
        self
    }

    /// Sets the name of the lock in metrics and events, as [`LockRequest::name`] does.
    ///
    /// Default: none.
    pub fn name(mut self, name: &'static str) -> Self {
        self.name = name;
        self
    }

    /// Waits until this process leads, runs `work`, and returns its output. The lock is then
    /// released.
    ///
    /// If the lock is lost or the term is [resigned](Term::resign), the future of `work` is dropped
    /// at once, and this process becomes a candidate again. When it wins another term, `work` is
    /// called again. Each term has a larger [fencing token](Lease::fencing_token) than all earlier
    /// ones, except in [`Safety::Plain`](crate::config::Safety::Plain).
    ///
    /// If `work` returns an error or panics, this call ends, so the process is no longer a
    /// candidate. If the process has to stay a candidate, let `work` resign the term after a
    /// failure instead of returning. See [`docs/once/leader-election.md#run-a-loop-in-one-process`]
    /// for an example.
    ///
    /// Outages and quarantines of the servers do not end the election. Tasks that `work` has
    /// spawned keep running after the end of a term, unless they check the `Term` themselves. Work
    /// on a blocking thread needs its own lock, as the next section shows.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlock_core::LockError> {
    /// # let redlock = redlock_core::Redlock::in_memory();
    /// let election = redlock.election("mailer").name("mailer");
    /// let sent = election.run(|term| async move {
    ///     println!("this process leads for another {:?}", term.remaining());
    ///     3
    /// });
    /// assert_eq!(sent.await?, 3);
    /// # Ok(()) }
    /// ```
    ///
    /// # Blocking work
    ///
    /// Dropping a future doesn't cancel a `spawn_blocking` that the future has started, so the
    /// thread of a former leader can still be working when the next term begins. To prevent that,
    /// give the blocking work a lock of its own, and move the guard of that lock into the work.
    /// This second lock is renewed for as long as the thread has the guard, even after
    /// `Redlock::shutdown`, up to the `max_hold` that you set. The next leader waits for it before
    /// it starts a batch:
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// use redlock_core::{Guard, Redlock};
    /// use tokio::time::timeout;
    ///
    /// type BoxError = Box<dyn std::error::Error + Send + Sync>;
    ///
    /// async fn lead_blocking(redlock: &Redlock) -> Result<(), BoxError> {
    ///     let limit = Duration::from_secs(600); // more than your slowest batch needs
    ///     loop {
    ///         let lock = redlock.lock("mailer:batch").wait(Duration::MAX);
    ///         let guard = lock.max_hold(limit).await?;
    ///         guard.keep_on_close(); // the work may outlive the guard
    ///         let batch = tokio::task::spawn_blocking(move || send_batch(&guard));
    ///         timeout(limit, batch).await???; // fails if the batch hangs, panics or returns an error
    ///     }
    /// }
    ///
    /// fn send_batch(guard: &Guard) -> Result<(), BoxError> {
    ///     guard.ensure(Duration::from_secs(2))?; // before each mail
    ///     println!("a mail with {:?}", guard.fencing_token());
    ///     Ok(())
    /// }
    /// ```
    ///
    /// To use this function, make two changes in the `run_mailer` of
    /// [`docs/once/leader-election.md#run-a-loop-in-one-process`]. Replace `lead(&term)` with
    /// `lead_blocking(redlock)`. Then add `let redlock = &redlock;` as the first line of
    /// `run_mailer`, so that the `async move` block captures only a reference.
    ///
    /// A clone of the `Term` is no substitute for the second lock, because the leader's lock ends
    /// with the term even if a clone still exists.
    ///
    /// # Errors
    ///
    /// [`Invalid`](ErrorKind::Invalid) if the key or an option is not valid, and
    /// [`Closed`](ErrorKind::Closed) once [`Redlock::shutdown`] or [`Redlock::finish_jobs`] was
    /// called.
    ///
    /// # Panics
    ///
    /// If `work` panics. The lock is released in the background.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops `work` and releases the lock in the background.
    #[doc = manual_links!("docs/once/leader-election.md#run-a-loop-in-one-process")]
    pub async fn run<F, T>(self, mut work: impl FnMut(Term) -> F) -> Result<T, LockError>
    where
        F: Future<Output = T>,
    {
        cooperate().await;
        let finishing = &self.redlock.context.finishing_jobs;
        loop {
            match or_closed(finishing, self.request().into_future()).await? {
                Ok(guard) => {
                    if let Some(output) = self.lead(guard, &mut work).await {
                        return Ok(output);
                    }
                }
                Err(error) if matches!(error.kind(), ErrorKind::Invalid | ErrorKind::Closed) => {
                    return Err(error);
                }
                // After any other error, the loop makes a new attempt. Such errors are rare,
                // because the request itself waits while the key is held or the servers are
                // unavailable.
                Err(_) => {}
            }
            or_closed(finishing, self.yield_to_others()).await?;
        }
    }

    /// Returns a [`Leadership`], which reports who leads. This process does not have to be a
    /// candidate.
    ///
    /// Use it for a status page, for example. Never use it to decide whether to do the leader's
    /// work, because another process may have taken over by the time you read the answer.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlock_core::LockError> {
    /// # let redlock = redlock_core::Redlock::in_memory();
    /// use redlock_core::election::Role;
    ///
    /// let election = redlock.election("mailer").label("mailer-1");
    /// let mut leadership = election.watch();
    /// tokio::spawn(election.run(|_term| std::future::pending::<()>()));
    /// while leadership.changed().await? != Role::Leading {}
    ///
    /// let mut elsewhere = redlock.election("mailer").watch();
    /// let leader = Some("mailer-1".into());
    /// assert_eq!(elsewhere.changed().await?, Role::Following { leader });
    /// # Ok(()) }
    /// ```
    pub fn watch(&self) -> Leadership {
        Leadership::new(self.clone(), self.latest.subscribe())
    }

    /// Runs `work` for one term. Returns `None` if the term ended before the work did.
    async fn lead<F: Future>(
        &self,
        guard: Guard,
        work: &mut impl FnMut(Term) -> F,
    ) -> Option<F::Output> {
        let term = Term::new(guard.lease().clone(), self.longest_validity());
        self.latest.send_replace(Some(guard.lease().clone()));
        // Cancelling a call of `Once` would leave its outcome unknown. So a shutdown ends the term
        // only after the calls that `work` has begun, and `finish_jobs` waits for these calls too.
        let calls = CallGate::default();
        let gates = [calls.clone(), self.redlock.context.calls.clone()];
        let finishing = async {
            self.redlock.context.finishing_jobs.wait().await;
            calls.close();
            calls.calls_ended().await;
        };
        let output = tokio::select! {
            biased;
            () = term.ended() => None,
            () = finishing => {
                guard.keep_on_close();
                guard.lease().0.lose(LostReason::Closed);
                None
            }
            output = CallGate::run_behind_gates(gates, work(term.clone())) => Some(output),
        };
        if output.is_none() && self.redlock.context.closing.initialized() {
            guard.keep_on_close();
        }
        // Discard the output if the term was resigned. This check has to come before the release of
        // the lock, because tasks that the work has spawned may resign when they see the release.
        // Such a late resignation must not discard the output of finished work.
        let output = if term.is_resigned() { None } else { output };
        guard.release().await;
        output
    }

    fn request(&self) -> LockRequest {
        let context = Arc::clone(&self.redlock.context);
        let request = LockRequest::new(context, self.key.clone());
        let request = request.ttl(self.ttl).name(self.name).wait(Duration::MAX);
        match &self.label {
            Some(label) => request.label(label),
            None => request,
        }
    }

    /// The longest time for which a term can be valid without a renewal.
    fn longest_validity(&self) -> Duration {
        self.redlock.config().drift().validity_of(self.ttl)
    }

    /// Pauses long enough for every other candidate to try to lock the key, so that this process
    /// does not win the next term right away.
    async fn yield_to_others(&self) {
        let config = self.redlock.config();
        let pause =
            config.settings.retry_interval.cap.min(self.ttl) + config.timing.election_margin();
        self.pause_until(Instant::now() + pause).await;
    }

    /// Pauses until `end`, or until the [`Redlock`] is closed.
    async fn pause_until(&self, end: Instant) {
        tokio::select! {
            () = sleep_until(end) => {}
            () = self.redlock.context.closing.wait() => {}
        }
    }
}

impl fmt::Debug for Election {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Election")
            .field("key", &self.key)
            .field("ttl", &self.ttl)
            .field("label", &self.label)
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}
