//! The task of a lane: it connects, sends commands, and connects again after a failure.

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::call::Call;
use super::exchange::exchange;
use super::link::{ConnectionId, Connector, Link, ScriptBy};
use super::{Failure, Lane};
use crate::cause::{Cause, CauseKind};
use crate::panic::{caught, caught_now};
use crate::telemetry::server_error;

/// A server that leaves two batches without an answer within this time is down.
const REPEATED_HANG_PERIOD: Duration = Duration::from_secs(1);

/// The task of a lane. It owns the connection.
pub(crate) struct Driver<C: Connector> {
    lane: Arc<Lane<C>>,
    /// The id by which the mailbox tells this driver from its predecessors and successors.
    pub(crate) driver_id: u64,
    /// Failures since the last batch that was answered.
    failures: u32,
    /// When the server last left a batch without an answer.
    hung_at: Option<Instant>,
    /// Connections that may still run commands: the current one, and earlier ones that were not
    /// killed.
    abandoned: Vec<ConnectionId>,
    connects_early: bool,
    /// If set, dropping the driver does not start a thread for unsent releases. It is set once
    /// `run` has finished, and for the driver on such a thread.
    is_final: bool,
}

impl<C: Connector> Drop for Driver<C> {
    fn drop(&mut self) {
        let lane = &self.lane;
        lane.abandoned.lock().append(&mut self.abandoned);
        lane.mailbox.driver_ended(self.driver_id);
        // A driver is dropped before it has finished only when its runtime shuts down. The process
        // may exit next, so send the remaining releases from a thread now.
        if !self.is_final && lane.mailbox.has_releases() {
            // Catch panics: this drop may run while `main` unwinds, and a second panic would abort
            // the process.
            let _sent = caught_now("the last release", || lane.flush_and_wait());
        }
        // Answer the commands that are still queued, because callers on another runtime may be
        // waiting for them.
        lane.mailbox.answer_waiting();
        lane.shutdown.driver_ended();
    }
}

impl<C: Connector> Driver<C> {
    pub(crate) fn new(lane: &Arc<Lane<C>>, driver_id: u64) -> Self {
        lane.shutdown.driver_started();
        let abandoned = take(&mut *lane.abandoned.lock());
        Self {
            lane: Arc::clone(lane),
            driver_id,
            failures: 0,
            hung_at: None,
            abandoned,
            connects_early: false,
            is_final: false,
        }
    }

    /// A driver that connects before there is a command.
    pub(crate) fn connecting_early(lane: &Arc<Lane<C>>, driver_id: u64) -> Self {
        let mut driver = Self::new(lane, driver_id);
        driver.connects_early = true;
        driver
    }

    /// The driver that sends the last releases from a thread. `None`: the lane has a driver.
    pub(crate) fn for_flush(lane: &Arc<Lane<C>>) -> Option<Self> {
        let driver_id = lane.mailbox.next_driver()?;
        let mut driver = Self::new(lane, driver_id);
        driver.is_final = true;
        Some(driver)
    }

    /// Ends when the lane is closed. A panic counts as a failure of the server: commands are
    /// refused with its message, and the lane connects again.
    pub(crate) async fn run(mut self) {
        let lane = Arc::clone(&self.lane);
        if !self.is_final {
            lane.shutdown.renew();
        }
        while let Err(panicked) = caught("the connection task", self.drive()).await {
            // Not logged, because the logger may have panicked.
            lane.mailbox.open_breaker(&Cause::other(panicked));
            self.failures = self.failures.saturating_add(1);
            if !lane.pause(lane.reconnection.delay(self.failures)).await {
                break;
            }
        }
        self.is_final = true;
    }

    async fn drive(&mut self) {
        let lane = Arc::clone(&self.lane);
        // Pending releases are sent without waiting for a command.
        let mut reconnects = lane.mailbox.has_pending() || self.connects_early;
        let mut has_hung = false;
        loop {
            if self.failures == 0 && !reconnects && !lane.wait_for_work().await {
                return;
            }
            if lane.is_standby && !lane.wait_for_other_lanes().await {
                return;
            }
            let due_at = Instant::now() + lane.connect_deadline;
            let connected = match lane.connector.standby_delay().filter(|_| !lane.is_standby) {
                Some(delay) => delay.during(lane.connect_deadline, lane.connect(has_hung)).await,
                None => lane.connect(has_hung).await,
            };
            let connected_at = Instant::now();
            let served = match connected {
                Ok(link) => self.serve(link).await,
                Err(failure) => Err(failure),
            };
            let Err(failure) = served else { return };
            has_hung = matches!(failure, Failure::Hung);
            let pause = lane.reconnection.delay(self.failures.saturating_sub(1));
            // A connection that broke while idle is replaced at once, and is no failure of the
            // server. If it broke soon after it was opened, it does count, to avoid a busy loop.
            reconnects = matches!(failure, Failure::Idle(_)) && connected_at.elapsed() > pause;
            if reconnects {
                self.failures = 0;
                continue;
            }
            server_error(&lane.address, failure.kind());
            if self.may_retry_at_once(&failure) {
                self.failures = 1;
                continue;
            }
            let cause = match failure {
                Failure::Cut(cause) | Failure::Idle(cause) | Failure::Down(cause) => cause,
                Failure::Hung => Cause::new(
                    CauseKind::TimedOut,
                    format!("no answer within {:?}", lane.deadline.get()),
                ),
            };
            lane.open_breaker(&cause);
            self.failures = self.failures.saturating_add(1);
            // The extra time that a slow server got counts as a pause.
            if !lane.pause(pause.saturating_sub(connected_at - due_at)).await {
                return;
            }
        }
    }

    /// Whether to connect once more before the breaker opens, because the server may have restarted
    /// or stalled briefly. Not after two failures in a row, nor if the server also hung within the
    /// last second.
    fn may_retry_at_once(&mut self, failure: &Failure) -> bool {
        if self.failures > 0 || matches!(failure, Failure::Down(_)) {
            return false;
        }
        let hung_before = match failure {
            Failure::Hung => self.hung_at.replace(Instant::now()),
            _ => None,
        };
        hung_before.is_none_or(|hung_before| hung_before.elapsed() >= REPEATED_HANG_PERIOD)
    }

    /// Sends batches until the lane is closed or the connection fails.
    async fn serve(&mut self, mut link: C::Link) -> Result<(), Failure> {
        // Kill the earlier connections before adding this one to `abandoned`. If that fails, this
        // one has sent no lock command, so it needs no kill itself.
        self.kill_abandoned(&mut link).await?;
        self.abandoned.extend(link.id().cloned());
        let lane = Arc::clone(&self.lane);
        lane.send_pending(&mut link).await?;
        exchange(&lane, &mut link, &mut self.failures).await?;
        // The lane has closed with nothing in flight, so this connection needs no kill.
        self.abandoned.clear();
        Ok(())
    }

    /// Sends `CLIENT KILL` for the lane's earlier connections. Otherwise an acquisition that is
    /// still in flight on one of them could arrive after its release, and leave the key locked.
    async fn kill_abandoned(&mut self, link: &mut C::Link) -> Result<(), Failure> {
        // Kill only connections to the same server process. A restart has closed the others, and
        // their client ids may belong to other clients now.
        if let Some(run) = link.id().map(|id| Arc::clone(&id.run_id)) {
            let kills = self.abandoned.iter().filter(|id| id.run_id == run).cloned();
            let kills: Vec<Call> = kills.map(Call::Kill).collect();
            let refusals = self.lane.request(link, &kills, ScriptBy::Hash).await?;
            self.lane.connector.could_not_kill(&refusals);
        }
        self.abandoned.clear();
        Ok(())
    }
}
