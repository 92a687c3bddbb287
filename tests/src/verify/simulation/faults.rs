//! Injects faults into the simulated servers.

use std::sync::atomic::Ordering;
use std::time::Duration;

use fastrand::Rng;
use redlock_core::testing::SimulatedServer;
use tokio::time::{Instant, sleep};

use super::{LATEST, Mistake, World};

/// The kinds of faults that may occur.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FaultMode {
    /// Fewer than a majority of the servers lose their data at once.
    MinorityLoss,
    /// Any number of servers may lose their data at once.
    AnyLoss,
    /// The same, and at times all servers restart together.
    Outages,
    /// No server loses its data, but their clocks are set.
    ClockSteps,
}

/// Lets the servers evict all locks again and again, from a random moment on.
pub(super) async fn evict(world: World, mut rng: Rng, time: Duration) {
    let end = Instant::now() + time;
    sleep(time.mul_f64(rng.f64() / 4.0)).await;
    while Instant::now() < end {
        let number = rng.usize(..world.cluster.servers().len());
        world.cluster.server(number).evict();
        world.trace.fault(format_args!("server {number} evicts all locks"));
        sleep(Duration::from_millis(rng.u64(1..=100))).await;
    }
}

/// Injects random faults.
pub(super) struct FaultInjector<'w> {
    world: &'w World,
    rng: Rng,
    mode: FaultMode,
    has_stalls: bool,
}

impl<'w> FaultInjector<'w> {
    pub(super) fn new(world: &'w World, mode: FaultMode, has_stalls: bool, rng: Rng) -> Self {
        Self { world, rng, mode, has_stalls }
    }

    pub(super) async fn run(mut self, time: Duration) {
        let end = Instant::now() + time;
        while Instant::now() < end {
            let pause = match self.mode {
                FaultMode::ClockSteps => self.millis(1, 30),
                FaultMode::MinorityLoss | FaultMode::AnyLoss | FaultMode::Outages => {
                    self.millis(10, 800)
                }
            };
            sleep(pause).await;
            if self.mode == FaultMode::Outages && self.rng.u8(..12) == 0 {
                self.restart_all().await;
            } else if self.has_stalls && self.rng.bool() {
                self.stall().await;
            } else {
                self.inject();
            }
        }
    }

    /// Makes a server miss deadlines while it accepts no connections, so that its clients depend on
    /// their late ones. It may lose its data before it has run their commands, or after that.
    async fn stall(&mut self) {
        let number = self.rng.usize(..self.world.cluster.servers().len());
        let server = self.world.cluster.server(number);
        let delay = self.millis(100, 300);
        self.world.trace.fault(format_args!("server {number} is full, and slower by {delay:?}"));
        server.refuse_connections(true);
        server.deliver_last_replies();
        server.delay(self.world.one_way + delay);
        sleep(delay.mul_f64(0.5 + 1.5 * self.rng.f64())).await;
        if self.may_lose(number) {
            let loss = self.rng.u8(..3);
            self.lose_data(&server, loss);
            self.world.trace.fault(format_args!("server {number} lost its data"));
        }
        server.delay(self.world.one_way);
        self.later(number, 600, |server| server.refuse_connections(false));
    }

    /// Lets a server lose its data in one of three ways.
    fn lose_data(&self, server: &SimulatedServer, way: u8) {
        match way {
            0 => server.flush(),
            1 => server.restart_empty(),
            _ => {
                server.fail_back();
                self.world.is_back.store(true, Ordering::Relaxed);
            }
        }
    }

    /// Restarts all servers without their data. Clients reach them only later, so that a quarantine
    /// that counts from the start ends before one that counts from the first contact.
    async fn restart_all(&mut self) {
        let unreachable = self.millis(0, 6_000);
        self.world.trace.fault(format_args!("all servers are away for {unreachable:?}"));
        for server in self.world.cluster.servers() {
            server.lose_requests(true);
            server.restart_empty();
        }
        sleep(unreachable).await;
        self.world.cluster.servers().for_each(|server| server.lose_requests(false));
    }

    fn millis(&mut self, from: u64, to: u64) -> Duration {
        Duration::from_millis(self.rng.u64(from..=to))
    }

    fn late(&mut self) -> Duration {
        self.millis(60, LATEST.as_millis() as u64)
    }

    fn inject(&mut self) {
        if self.mode == FaultMode::ClockSteps && self.rng.u8(..32) > 0 {
            return self.set_a_clock();
        }
        let number = self.rng.usize(..self.world.cluster.servers().len());
        let server = self.world.cluster.server(number);
        let duplicate = (number < 2 && self.world.mistake == Some(Mistake::OneServerTwice))
            .then(|| self.world.cluster.server(1 - number));
        let one_way = self.world.one_way;
        let text = match self.rng.u8(..20) {
            0..=2 => {
                server.pause();
                self.later(number, 1_200, SimulatedServer::resume);
                "is suspended".to_owned()
            }
            3 | 4 => {
                let delay = self.millis(1, 60);
                server.delay(one_way + delay);
                self.later(number, 3_000, move |server| server.delay(one_way));
                format!("is slower by {delay:?}")
            }
            5 => {
                let delay = self.millis(60, 700);
                server.delay(one_way + delay);
                self.later(number, 300, move |server| server.delay(one_way));
                format!("is far slower by {delay:?}")
            }
            6 => {
                server.lose_requests(true);
                self.later(number, 1_000, |server| server.lose_requests(false));
                "loses requests".to_owned()
            }
            7 | 8 => {
                server.lose_replies(true);
                self.later(number, 1_000, |server| server.lose_replies(false));
                "loses replies".to_owned()
            }
            9..=11 => {
                let late = self.late();
                server.deliver_late(late);
                format!("receives the next command {late:?} late")
            }
            12 => {
                server.cut();
                "is cut off".to_owned()
            }
            13 => {
                for server in self.world.cluster.servers() {
                    let late = self.late();
                    server.deliver_late(late);
                }
                "and all others receive the next command late".to_owned()
            }
            14 | 15 => {
                server.forget_scripts();
                server.copy();
                "forgot its scripts, and a replica has a copy".to_owned()
            }
            16 => {
                let calls = self.rng.usize(..4);
                server.tear_after(calls);
                format!("breaks a connection after {calls} calls")
            }
            loss if self.may_lose(number) => {
                for server in [Some(server), duplicate].into_iter().flatten() {
                    self.lose_data(&server, loss - 17);
                }
                "lost its data".to_owned()
            }
            _ => return,
        };
        self.world.trace.fault(format_args!("server {number} {text}"));
    }

    fn set_a_clock(&mut self) {
        let number = self.rng.usize(..self.world.cluster.servers().len());
        let server = self.world.cluster.server(number);
        // The delay gives other clients time to take a lock between two round trips of its holder.
        let delay = self.millis(0, 20);
        server.delay(delay);
        let millis = match self.rng.u8(..8) {
            0 => self.rng.i64(-1_000..=0),
            _ => self.rng.i64(0..=5_000),
        };
        server.step_clock(millis * 1_000);
        self.world.trace.fault(format_args!("the clock of server {number} is set by {millis} ms"));
    }

    /// Whether fewer than a majority would lack their data and counters.
    fn may_lose(&self, number: usize) -> bool {
        let others = self.world.cluster.servers().enumerate().filter(|(other, _)| *other != number);
        let lost = others.filter(|(_, server)| !server.votes()).count();
        let limit = self.world.cluster.servers().len().div_ceil(2) - 1;
        match self.mode {
            FaultMode::MinorityLoss => lost < limit,
            FaultMode::AnyLoss | FaultMode::Outages => true,
            FaultMode::ClockSteps => false,
        }
    }

    /// Ends a fault after a random time.
    fn later(
        &mut self,
        number: usize,
        most: u64,
        undo: impl FnOnce(&SimulatedServer) + Send + 'static,
    ) {
        let server = self.world.cluster.server(number);
        let after = self.millis(1, most);
        tokio::spawn(async move {
            sleep(after).await;
            undo(&server);
        });
    }
}
