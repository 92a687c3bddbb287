//! The *driver*: the task of a lane. It connects, sends commands, and reconnects after a failure.

use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::time::Instant;

use super::call::Call;
use super::connect::Connected;
use super::exchange::exchange;
use super::late::LateLink;
use super::link::{ConnectionId, Connector, Link, ScriptBy};
use super::{Failure, Lane};
use crate::cause::{Cause, CauseKind};
use crate::panic::{caught, caught_now};
use crate::telemetry::server_error;

/// The task of a lane. It owns the connection.
pub(crate) struct Driver<C: Connector> {
    lane: Arc<Lane<C>>,
    /// Lets the mailbox distinguish this driver from earlier and later drivers of the lane.
    pub(crate) driver_id: u64,
    /// The number of connection failures since the server last answered a batch.
    failures: u32,
    /// The connections whose commands the server may still run: the current connection, and earlier
    /// connections that were not yet closed with `CLIENT KILL`.
    abandoned: Vec<ConnectionId>,
    connects_early: bool,
    /// Dropping a driver normally starts a thread that sends the remaining releases. If this flag
    /// is true, no thread is started. The flag is set once `run` has finished, and for a driver
    /// that itself runs on such a thread.
    is_final: bool,
}

impl<C: Connector> Drop for Driver<C> {
    fn drop(&mut self) {
        let lane = &self.lane;
        lane.has_connection.store(false, Ordering::Relaxed);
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
            abandoned,
            connects_early: false,
            is_final: false,
        }
    }

    /// Creates a driver that connects at once, without waiting for a command.
    pub(crate) fn connecting_early(lane: &Arc<Lane<C>>, driver_id: u64) -> Self {
        let mut driver = Self::new(lane, driver_id);
        driver.connects_early = true;
        driver
    }

    /// Creates the driver that sends the last releases from a thread. Returns `None` if the lane
    /// already has a driver.
    pub(crate) fn for_flush(lane: &Arc<Lane<C>>) -> Option<Self> {
        let driver_id = lane.mailbox.next_driver()?;
        let mut driver = Self::new(lane, driver_id);
        driver.is_final = true;
        Some(driver)
    }

    /// Runs the driver until the lane is closed. A panic is handled like a failure of the server:
    /// commands are rejected with the panic's message, and the lane reconnects.
    pub(crate) async fn run(mut self) {
        let lane = Arc::clone(&self.lane);
        if !self.is_final {
            lane.shutdown.renew();
        }
        while let Err(panicked) = caught("the connection task", self.drive()).await {
            // The panic is not logged, because it may have come from the logger itself.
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
        // Connect without waiting for a command if releases are pending, or if the driver was
        // started to connect early.
        let mut reconnects = lane.mailbox.has_pending() || self.connects_early;
        let mut has_hung = false;
        let mut late = LateLink::none();
        loop {
            if self.failures == 0 && !reconnects && !lane.wait_for_work().await {
                return;
            }
            if lane.is_watchdog && !lane.wait_for_other_lanes(&mut late).await {
                return;
            }
            let due_at = Instant::now() + lane.connect_deadline;
            let connected = lane.connect(has_hung, &mut late).await;
            let connected_at = Instant::now();
            let served = match connected {
                Ok(connected) => self.serve(connected, &mut late).await,
                Err(failure) => Err(failure),
            };
            let Err(failure) = served else { return };
            has_hung = matches!(failure, Failure::Hung(_));
            if has_hung {
                lane.deadline.note_slow();
            }
            let pause = lane.reconnection.delay(self.failures.saturating_sub(1));
            // A connection that broke while idle is replaced at once, and does not count as a
            // failure of the server. But a connection that broke soon after it was opened does
            // count as a failure, so that the lane does not reconnect in a busy loop.
            reconnects = matches!(failure, Failure::Idle(_)) && connected_at.elapsed() > pause;
            if reconnects {
                self.failures = 0;
                continue;
            }
            server_error(&lane.address, failure.kind());
            // If a connection breaks or hangs for the first time, reconnect once before opening the
            // circuit breaker, because the server may only have restarted or stalled.
            if self.failures == 0 && !matches!(failure, Failure::Down(_)) {
                self.failures = 1;
                continue;
            }
            let cause = match failure {
                Failure::Cut(cause) | Failure::Idle(cause) | Failure::Down(cause) => cause,
                Failure::Hung(_) => Cause::new(
                    CauseKind::TimedOut,
                    format!("no answer within {:?}", lane.deadline.get()),
                ),
            };
            lane.open_breaker(&cause);
            self.failures = self.failures.saturating_add(1);
            // If connecting took longer than its deadline, the pause is shortened by the excess.
            let rest_of_pause = pause.saturating_sub(connected_at - due_at);
            if !lane.pause_beside(&mut late, rest_of_pause).await {
                return;
            }
        }
    }

    /// Uses a connection until the lane is closed or the connection fails. If the failure is only a
    /// missed deadline, the connection is kept in `late`, because its replies may still arrive.
    async fn serve(
        &mut self,
        mut connected: Connected<C::Link>,
        late: &mut LateLink<C::Link>,
    ) -> Result<(), Failure> {
        self.lane.has_connection.store(true, Ordering::Relaxed);
        let mut served = self.send_all(&mut connected).await;
        self.lane.has_connection.store(false, Ordering::Relaxed);
        if let Err(Failure::Hung(overdue)) = &mut served
            && let Some(overdue) = overdue.take()
        {
            let has_failed_again = self.failures > 0;
            *late =
                LateLink::keep(connected.link, overdue, connected.answered_at, has_failed_again);
        }
        served
    }

    /// Kills the earlier connections, sends the pending releases, and then sends batches.
    async fn send_all(&mut self, connected: &mut Connected<C::Link>) -> Result<(), Failure> {
        let lane = Arc::clone(&self.lane);
        // If the lane has gone back to a connection that had missed a deadline, that connection is
        // still listed in `abandoned`. Remove it from the list, because it has no command in
        // flight, and must not kill itself.
        self.abandoned.retain(|id| Some(id) != connected.link.id());
        // Kill the earlier connections before adding the new connection to `abandoned`. If the kill
        // fails, the new connection has sent no lock command, so it need not be killed itself.
        self.kill_abandoned(connected).await?;
        self.abandoned.extend(connected.link.id().cloned());
        lane.send_pending(connected).await?;
        exchange(&lane, connected, &mut self.failures).await?;
        // The lane has closed with nothing in flight, so this connection needs no kill.
        self.abandoned.clear();
        Ok(())
    }

    /// Sends `CLIENT KILL` for the lane's earlier connections. Otherwise an acquisition that is
    /// still in flight on one of them could arrive after its release, and leave the key locked.
    async fn kill_abandoned(&mut self, connected: &mut Connected<C::Link>) -> Result<(), Failure> {
        // Kill only connections to the same server process. Connections to an earlier server
        // process were closed by the restart, and their client ids may belong to other clients now.
        if let Some(run) = connected.link.id().map(|id| Arc::clone(&id.run_id)) {
            let kills = self.abandoned.iter().filter(|id| id.run_id == run).cloned();
            let kills: Vec<Call> = kills.map(Call::Kill).collect();
            let refusals = self.lane.request(connected, &kills, ScriptBy::Hash).await?;
            self.lane.connector.could_not_kill(&refusals);
        }
        self.abandoned.clear();
        Ok(())
    }
}
