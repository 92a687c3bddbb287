//! How a lane gets a connection. It either opens a new one, or goes back to its [late
//! connection](super::late): one that has missed a deadline, but has since received all its overdue
//! replies.

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::late::{CaughtUp, LateLink, Outcome};
use super::link::{Connector, Link};
use super::watchdog_delay::WatchdogDelay;
use super::{Failure, Lane};
use crate::cause::{Cause, CauseKind};

/// A connection that can take commands.
pub(super) struct Connected<L> {
    pub(super) link: L,
    /// The round-trip time during the handshake of a new connection. It is `None` for a late
    /// connection that has caught up, because the time of its replies shows the length of the stall
    /// and not the speed of the network.
    pub(super) round_trip: Option<Duration>,
    /// When the server last answered on this connection.
    pub(super) answered_at: Instant,
}

impl<C: Connector> Lane<C> {
    /// Returns how long the server may take to answer a command that has no others queued ahead of
    /// it. If the lane has no connection, this includes the time to connect.
    pub(crate) fn time_to_answer(&self) -> Duration {
        if !self.was_connected.load(Ordering::Relaxed) {
            // The round-trip time is unknown until the first connection, so assume the longest
            // deadline.
            self.connect_deadline + self.deadline.at(Duration::MAX)
        } else if self.has_connection.load(Ordering::Relaxed) {
            self.deadline.get()
        } else {
            self.deadline.to_connect(false) + self.deadline.get()
        }
    }

    /// Returns whichever can be used first: a new connection, or the `late` connection. If neither
    /// can be used in time, the circuit breaker rejects the queued commands, but the connection
    /// attempt continues. `has_hung` is true if the previous connection missed a deadline.
    pub(super) async fn connect(
        &self,
        has_hung: bool,
        late: &mut LateLink<C::Link>,
    ) -> Result<Connected<C::Link>, Failure> {
        let max_wait = if self.was_connected.load(Ordering::Relaxed) {
            self.deadline.to_connect(has_hung)
        } else {
            self.connect_deadline
        };
        let refuses_at = Instant::now() + max_wait;
        let cause = match self.attempt(late, refuses_at, max_wait).await {
            Ok(connected) => {
                *late = LateLink::none();
                return Ok(connected);
            }
            Err(cause) => cause,
        };
        late.attempt_failed(&cause);
        // A connection attempt can fail at once, for example if no file descriptor is free. In that
        // case, give the late connection until `refuses_at` to catch up, before the queued commands
        // are rejected.
        if has_hung
            && let Ok(Some(caught_up)) = timeout_at(refuses_at, late.take(&self.connector)).await
        {
            return Ok(self.resume(caught_up));
        }
        Err(Failure::Down(cause))
    }

    /// Makes one connection attempt, which is abandoned if the `late` connection can be used again.
    /// If neither connection works by `refuses_at`, opens the circuit breaker and keeps waiting.
    async fn attempt(
        &self,
        late: &mut LateLink<C::Link>,
        refuses_at: Instant,
        max_wait: Duration,
    ) -> Result<Connected<C::Link>, Cause> {
        let mut connecting = pin!(self.open_or_resume(late));
        if let Ok(connected) = timeout_at(refuses_at, &mut connecting).await {
            return connected;
        }
        let too_slow = format!("no connection within {max_wait:?}");
        let cause = match self.connector.waits_for() {
            Some(reason) => reason.reworded(format!("{too_slow}: {reason}")),
            None => Cause::new(CauseKind::TimedOut, too_slow),
        };
        self.open_breaker(&cause);
        connecting.await
    }

    /// Opens a new connection, unless the `late` connection can be used first.
    async fn open_or_resume(
        &self,
        late: &mut LateLink<C::Link>,
    ) -> Result<Connected<C::Link>, Cause> {
        use Outcome::{InDoubt, Usable};
        loop {
            late.attempt_begins();
            let outcome = tokio::select! {
                biased;
                Some(outcome @ (Usable | InDoubt)) = late.next_outcome(&self.connector) => outcome,
                opened = self.open() => return opened,
            };
            if outcome == Usable
                && let Some(caught_up) = late.take_usable()
            {
                return Ok(self.resume(caught_up));
            }
            // The late connection has caught up after a stall that was long enough for a failover.
            // The abandoned handshake may have been waiting for the same server, which may be the
            // old primary by now. So connect again, to reach the server that the address leads to
            // now.
        }
    }

    /// Opens a new connection.
    async fn open(&self) -> Result<Connected<C::Link>, Cause> {
        let delay = self.delay_for_watchdog();
        let began = Instant::now();
        if let Some(delay) = delay {
            delay.attempt_begins();
        }
        let link = self.connector.connect().await?;
        if let Some(delay) = delay {
            delay.connected(began.elapsed(), self.connect_deadline);
        }
        self.was_connected.store(true, Ordering::Relaxed);
        let round_trip = link.round_trip();
        Ok(Connected { link, round_trip, answered_at: Instant::now() })
    }

    /// Goes back to a connection that has caught up.
    fn resume(&self, caught_up: CaughtUp<C::Link>) -> Connected<C::Link> {
        self.deadline.allow_for(caught_up.late_by);
        if let Some(delay) = self.delay_for_watchdog() {
            delay.caught_up();
        }
        // `Connector::caught_up` resets the growing timeout for handshakes. A server that is always
        // too late catches up again and again, and needs that timeout to keep growing. So reset it
        // only after a single stall.
        let is_single_stall = !caught_up.has_failed_again;
        if is_single_stall {
            self.connector.caught_up();
        }
        // After a single stall, the server will probably answer in time again. So if the group
        // needs this server for a majority, close the circuit breaker right away. New commands then
        // wait behind the pending releases instead of being rejected.
        if is_single_stall && self.deadline.is_server_needed() {
            self.mailbox.close_breaker();
        }
        Connected { link: caught_up.link, round_trip: None, answered_at: caught_up.answered_at }
    }

    /// Returns the shared state that keeps the watchdog thread from connecting while this lane
    /// tries to connect. Returns `None` if this is the watchdog's own lane.
    fn delay_for_watchdog(&self) -> Option<&WatchdogDelay> {
        if self.is_watchdog {
            return None;
        }
        self.connector.watchdog_delay()
    }
}
