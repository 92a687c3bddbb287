//! The events and metrics of locks.
//!
//! Events identify a lock by a number that is unique within this process, and never contain its key
//! or the random part of its token. The name of a lock is empty if no name was set.
//!
//! The events of an acquisition and of a release happen on the caller's thread, so they are logged
//! directly. Every other event may happen on a thread of the library, and goes through the
//! [`reporter`].
//!
//! Prometheus sees no increase in the first sample of a series. So the counters of incidents, such
//! as lost locks, are published with the value 0 before they count anything.

#[cfg(feature = "metrics")]
mod metric;
#[cfg(not(feature = "metrics"))]
mod no_metric;
mod once;

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use pin_project_lite::pin_project;
use tokio::time::Instant;
use tracing::field::{Empty, display};
use tracing::instrument::Instrumented;
use tracing::{Instrument, Span};

#[cfg(feature = "metrics")]
use self::metric::Metric;
#[cfg(not(feature = "metrics"))]
use self::no_metric::Metric;
pub use self::once::OncePerRecorder;
use crate::clock;
use crate::error::{ErrorKind, LockError};
use crate::fencing::FencingToken;
use crate::protocol::validity::LostReason;
use crate::tasks::reporter;
use crate::token::Token;

static ACQUISITIONS: Metric = Metric::new("redlock_acquire_total", "outcome");
static ACQUIRE_DURATION: Metric = Metric::new("redlock_acquire_duration_seconds", "");
static HELD: Metric = Metric::new("redlock_held", "");
static HOLD_DURATION: Metric = Metric::new("redlock_hold_duration_seconds", "");
static EXTENSIONS: Metric = Metric::new("redlock_extend_total", "outcome");
static RELEASES: Metric = Metric::new("redlock_release_total", "outcome");
static LOSSES: Metric = Metric::new("redlock_lost_total", "reason");

/// Publishes the counters of incidents for the locks with this name, with the value 0. Does nothing
/// if they were already published to the current recorder.
pub(crate) fn register_lock(name: &'static str) {
    HELD.once_per_recorder(name, || {
        // `acquired` and `contended` are not incidents, but are published too. Otherwise Prometheus
        // would miss their first events, and compute too high a share of failures.
        ACQUISITIONS.register(&["acquired", "contended", "unavailable", "expired"], name);
        EXTENSIONS.register(&["unavailable", "lost"], name);
        RELEASES.register(&["already_expired", "indeterminate"], name);
        LOSSES.register(&["expired", "taken_over", "max_hold", "closed"], name);
    });
}

tokio::task_local! {
    /// A copy of [`AcquireTelemetry::is_unavailable`] for the acquisition that is being polled, so
    /// that [`note_attempt`] can set it. A task-local is used because the acquisition's future
    /// can't borrow the field from the [`Watched`] that owns them both, and a flag in an `Arc`
    /// would cost each lock an allocation.
    static IS_UNAVAILABLE: Cell<bool>;
}

/// Records the result of the latest attempt of the acquisition that is being polled. If the
/// acquisition is then dropped, it counts as `unavailable` if `error` was `Unavailable`, and as
/// `cancelled` otherwise.
pub(crate) fn note_attempt(error: Option<&LockError>) {
    let is_unavailable = error.is_some_and(|error| error.kind() == ErrorKind::Unavailable);
    let _watched_or_not = IS_UNAVAILABLE.try_with(|flag| flag.set(is_unavailable));
}

pin_project! {
    /// Wraps the future of an acquisition, and reports its outcome to logs and metrics. It is
    /// written by hand, because an `async` block would reserve memory for the large inner future
    /// twice.
    pub(crate) struct Watched<F, L> {
        #[pin]
        acquire: Instrumented<F>,
        telemetry: AcquireTelemetry,
        identify: fn(&L) -> Identity,
    }

    impl<F, L> PinnedDrop for Watched<F, L> {
        fn drop(this: Pin<&mut Self>) {
            let this = this.project();
            this.telemetry.cancelled(this.acquire.span());
        }
    }
}

/// The number of an acquired lock in this process, and its fencing token.
pub(crate) type Identity = (u64, Option<FencingToken>);

/// Wraps the future `acquire`, so that its outcome is logged and counted under the lock name
/// `name`.
#[inline]
pub(crate) fn watched<F, L>(
    name: &'static str,
    acquire: F,
    identify: fn(&L) -> Identity,
) -> Watched<F, L>
where
    F: Future<Output = Result<L, LockError>>,
{
    register_lock(name);
    let span = tracing::debug_span!("acquire", name = shown(name), lock = Empty, outcome = Empty);
    let telemetry =
        AcquireTelemetry { name, since: Instant::now(), over: false, is_unavailable: false };
    Watched { acquire: acquire.instrument(span), telemetry, identify }
}

impl<F, L> Future for Watched<F, L>
where
    F: Future<Output = Result<L, LockError>>,
{
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut this = self.project();
        let polled = IS_UNAVAILABLE.sync_scope(Cell::new(this.telemetry.is_unavailable), || {
            let polled = this.acquire.as_mut().poll(cx);
            this.telemetry.is_unavailable = IS_UNAVAILABLE.with(Cell::get);
            polled
        });
        let acquired = ready!(polled);
        let span = this.acquire.span();
        match &acquired {
            Ok(lock) => this.telemetry.succeeded(span, (this.identify)(lock)),
            Err(error) => this.telemetry.failed(span, error),
        }
        Poll::Ready(acquired)
    }
}

/// The telemetry of one acquisition.
struct AcquireTelemetry {
    name: &'static str,
    since: Instant,
    over: bool,
    /// True if the latest attempt has failed with `ErrorKind::Unavailable`.
    is_unavailable: bool,
}

impl AcquireTelemetry {
    fn succeeded(&mut self, span: &Span, (lock, fencing_token): Identity) {
        span.record("lock", lock);
        self.end(span, "acquired");
        let name = shown(self.name);
        let fencing_token = fencing_token.map(display);
        span.in_scope(|| {
            tracing::debug!(
                lock,
                name,
                fencing_token,
                waited_ms = millis(self.since),
                "lock acquired"
            );
        });
    }

    fn failed(&mut self, span: &Span, error: &LockError) {
        let outcome = match error.kind() {
            ErrorKind::Contended => "contended",
            ErrorKind::Unavailable => "unavailable",
            ErrorKind::Expired | ErrorKind::Lost => "expired",
            ErrorKind::Invalid => "invalid",
            ErrorKind::Closed => "closed",
        };
        self.end(span, outcome);
        let name = shown(self.name);
        let since = self.since;
        span.in_scope(|| {
            tracing::debug!(name, outcome, waited_ms = millis(since), %error, "lock not acquired");
        });
    }

    fn end(&mut self, span: &Span, outcome: &'static str) {
        self.over = true;
        span.record("outcome", outcome);
        self.count(outcome);
    }

    fn count(&self, outcome: &'static str) {
        ACQUISITIONS.count(outcome, self.name);
        ACQUIRE_DURATION.record(self.since, self.name);
    }

    /// Reports that the acquisition was dropped, unless it already had an outcome.
    fn cancelled(&self, span: &Span) {
        if !self.over {
            // If the latest attempt found the servers unavailable, count that instead of the
            // cancellation. Alerts have to see an outage even if each caller gives up before its
            // `wait` is over.
            let outcome = if self.is_unavailable { "unavailable" } else { "cancelled" };
            self.count(outcome);
            let name = shown(self.name);
            span.in_scope(|| {
                tracing::debug!(
                    name,
                    outcome,
                    waited_ms = millis(self.since),
                    "lock request cancelled"
                );
            });
        }
    }
}

/// The events and metrics of one held lock, from its acquisition until it is released, handed off
/// or lost. The `lock` argument of its methods is the lock's number in this process.
#[derive(Debug)]
pub(crate) struct HoldTelemetry {
    pub(crate) name: &'static str,
    pub(crate) since: Instant,
    over: AtomicBool,
}

impl HoldTelemetry {
    pub(crate) fn begin(name: &'static str) -> Self {
        HELD.increment(name);
        Self { name, since: Instant::now(), over: AtomicBool::new(false) }
    }

    pub(crate) fn released(&self, lock: u64) {
        if self.end() {
            let name = shown(self.name);
            tracing::debug!(lock, name, held_ms = millis(self.since), "lock released");
        }
    }

    pub(crate) fn handed_off(&self, lock: u64) {
        if self.end() {
            let name = shown(self.name);
            tracing::debug!(lock, name, held_ms = millis(self.since), "lock handed off");
        }
    }

    pub(crate) fn lost(
        &self,
        lock: u64,
        token: &Token,
        reason: LostReason,
        own_fault: Option<&str>,
    ) {
        self.end();
        let label = match reason {
            LostReason::Expired => "expired",
            LostReason::TakenOver => "taken_over",
            LostReason::MaxHold => "max_hold",
            LostReason::Closed => "closed",
        };
        LOSSES.count(label, self.name);
        let name = shown(self.name);
        match reason {
            // The application itself has closed the `Redlock`, so this loss is expected and needs
            // no warning.
            LostReason::Closed => reporter::debug!(lock, name, ?token, %reason, "lock lost"),
            _ => reporter::warn!(lock, name, ?token, %reason, own_fault, "lock lost"),
        }
    }

    /// Warns that a lock was lost, when the loss was noticed only from the answers to its release.
    /// The metrics count this case in `redlock_release_total`, and not in `redlock_lost_total`.
    pub(crate) fn gone_at_release(&self, lock: u64, token: &Token) {
        let name = shown(self.name);
        let reason = LostReason::TakenOver;
        reporter::warn!(
            lock,
            name,
            ?token,
            %reason,
            "a lock was gone when it was released: a server has lost data, as in a restart or a \
             failover, someone has released the lock by force, or other code has deleted or \
             overwritten its key; if it is other code, such as a cache, rename its keys, and do \
             not change `key_prefix`"
        );
    }

    pub(crate) fn extended(&self, lock: u64, extended: &Result<Duration, LockError>) {
        let name = shown(self.name);
        let outcome = match extended {
            Ok(valid) => {
                reporter::debug!(lock, name, valid_ms = clock::millis(*valid), "lock extended");
                "extended"
            }
            Err(error) => {
                reporter::debug!(lock, name, %error, "lock not extended");
                if error.kind() == ErrorKind::Lost { "lost" } else { "unavailable" }
            }
        };
        EXTENSIONS.count(outcome, self.name);
    }

    /// Reports that the lock is no longer held. Returns `false` if that was reported before.
    fn end(&self) -> bool {
        if self.over.swap(true, Ordering::Relaxed) {
            return false;
        }
        HELD.decrement(self.name);
        HOLD_DURATION.record(self.since, self.name);
        true
    }
}

impl Drop for HoldTelemetry {
    fn drop(&mut self) {
        self.end();
    }
}

/// Counts a release by the owner of a guard in the metrics, when this value is dropped. The outcome
/// is `background` unless [`answered`](Self::answered) is called.
pub(crate) struct Release {
    name: &'static str,
    outcome: &'static str,
}

impl Release {
    pub(crate) fn sent(name: &'static str) -> Self {
        Self { name, outcome: "background" }
    }

    pub(crate) fn answered(mut self, outcome: &'static str) {
        self.outcome = outcome;
    }
}

impl Drop for Release {
    fn drop(&mut self) {
        RELEASES.count(self.outcome, self.name);
    }
}

/// Publishes the counters of a server's failed connections, with the value 0.
pub(crate) fn register_server(server: &str) {
    for kind in ["down", "silent", "cut"] {
        add_server_errors(server, kind, 0);
    }
}

/// Counts a failed connection to a server.
pub(crate) fn server_error(server: &str, kind: &'static str) {
    add_server_errors(server, kind, 1);
}

fn add_server_errors(server: &str, kind: &'static str, errors: u64) {
    #[cfg(feature = "metrics")]
    {
        const NAME: &str = "redlock_server_errors_total";
        let labels = [("server", server.to_owned()), ("kind", kind.to_owned())];
        reporter::record(move || {
            metrics::counter!(NAME, &labels).increment(errors);
            metrics_0_24::counter!(NAME, &labels).increment(errors);
        });
    }
    #[cfg(not(feature = "metrics"))]
    let _ = (server, kind, errors);
}

/// Returns the `name` field of an event. If the lock has no name, the result is `None`, so that the
/// field is left out.
pub(crate) fn shown(name: &'static str) -> Option<&'static str> {
    (!name.is_empty()).then_some(name)
}

/// Returns the milliseconds since `since`. A log event whose level is disabled does not evaluate
/// its fields, so it does not call this function or read the clock.
fn millis(since: Instant) -> u64 {
    clock::millis(since.elapsed())
}
