//! Bursts of requests from one client, which keep many batches in flight on each connection.
//!
//! Some requests are dropped while their acquisition is in flight. The release then follows in a
//! later batch of the same window, and would leave a key behind if it overtook the acquisition.

use std::time::Duration;

use fastrand::Rng;
use futures_util::future::join_all;
use redlock_core::{Key, Redlock};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::{FAR, World};

/// The requests of a burst. They begin a millisecond apart, so all of them begin within one round
/// trip to a [far](FAR) server.
const REQUESTS: u64 = 18;

pub(super) struct Bursts {
    world: World,
    redlock: Redlock,
    rng: Rng,
}

impl Bursts {
    pub(super) fn new(world: World, redlock: Redlock, rng: Rng) -> Self {
        Self { world, redlock, rng }
    }

    /// Sends bursts until it is stopped. Returns the largest number of requests of a burst that got
    /// their locks in one round trip to far servers. Each of these had its own batch, and all
    /// these batches were in flight together.
    pub(super) async fn send(mut self, stopping: watch::Receiver<bool>) -> usize {
        let mut widest = 0;
        while !*stopping.borrow() {
            sleep(Duration::from_millis(self.rng.u64(0..1_500))).await;
            let rngs: Vec<Rng> = (0..REQUESTS).map(|_| self.rng.fork()).collect();
            let requests = (0..).zip(rngs).map(|(number, rng)| self.request(number, rng));
            let times = join_all(requests).await.into_iter().flatten();
            if self.world.one_way == FAR {
                widest = widest.max(times.filter(|time| *time == 2 * FAR).count());
            }
        }
        widest
    }

    /// Locks a key, which the other client with bursts uses too. Returns the time until the lock
    /// was granted.
    async fn request(&self, number: u64, mut rng: Rng) -> Option<Duration> {
        sleep(Duration::from_millis(number)).await;
        // Every fourth name has an alias.
        let separator = if number.is_multiple_of(4) { ' ' } else { ':' };
        let key = format!("seat{separator}{number}");
        let form = if rng.bool() { Key::try_from(&key).unwrap() } else { Key::hashed(&key) };
        let patience = if rng.u8(..6) == 0 { rng.u64(0..20) } else { 60_000 };
        let requested = Instant::now();
        let locking = self.redlock.try_lock(form);
        let guard = timeout(Duration::from_millis(patience), locking).await.ok()?.ok()?;
        let time = requested.elapsed();
        let hold = self.world.checker.enter(&key, &guard);
        sleep(Duration::from_millis(rng.u64(0..200))).await;
        drop(hold);
        guard.release().await;
        Some(time)
    }
}
