//! The clock of a client: it runs too fast or too slow, and its wall clock is wrong.

use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use parking_lot::Mutex;
use redlock_core::clock::{Clock, Moment};
use tokio::time::Instant;

use super::RATE_PPM;

/// The errors of wall clocks: none, seconds, a day, or decades.
const WRONG_BY_MICROS: [i64; 6] =
    [0, 0, 10_000_000, -10_000_000, 86_400_000_000, -1_000_000_000_000_000];

/// The right time at the start, close to that of the cluster.
const FIRST_MICROS: u64 = 1_764_000_000_000_000;

#[derive(Clone, Debug)]
pub(super) struct SkewedClock {
    began: Instant,
    rate_ppm: i64,
    wrong_by: i64,
    frozen: Arc<Mutex<Frozen>>,
}

/// A clock that stops during an attempt, for clients that measure the validity from its end.
#[derive(Debug, Default)]
struct Frozen {
    since: Option<Instant>,
    stood_still: Duration,
}

/// The rate error of a clock in millionths: the largest one, or a random one.
pub(super) fn rate(rng: &mut Rng) -> i64 {
    if rng.bool() { RATE_PPM * [-1, 1][rng.usize(..2)] } else { rng.i64(-RATE_PPM..=RATE_PPM) }
}

impl SkewedClock {
    pub(super) fn random(rng: &mut Rng) -> Self {
        Self {
            began: Instant::now(),
            rate_ppm: rate(rng),
            wrong_by: WRONG_BY_MICROS[rng.usize(..WRONG_BY_MICROS.len())],
            frozen: Arc::default(),
        }
    }

    pub(super) fn freeze(&self) {
        self.frozen.lock().since = Some(Instant::now());
    }

    /// Starts the clock again. `catch_up` adds the time for which it was stopped.
    pub(super) fn thaw(&self, catch_up: bool) {
        let mut frozen = self.frozen.lock();
        if let Some(since) = frozen.since.take()
            && !catch_up
        {
            frozen.stood_still += since.elapsed();
        }
    }
}

impl Clock for SkewedClock {
    fn now(&self) -> Moment {
        let frozen = self.frozen.lock();
        let now = frozen.since.unwrap_or_else(Instant::now);
        let elapsed = now.duration_since(self.began).saturating_sub(frozen.stood_still);
        let nanos = i128::try_from(elapsed.as_nanos()).unwrap();
        let shown = nanos + nanos * i128::from(self.rate_ppm) / 1_000_000;
        Moment::from_origin(Duration::from_nanos_u128(u128::try_from(shown).unwrap()))
    }

    fn unix_micros(&self) -> u64 {
        let elapsed = u64::try_from(self.began.elapsed().as_micros()).unwrap();
        (FIRST_MICROS + elapsed).saturating_add_signed(self.wrong_by)
    }
}
