//! The time that a server has to answer.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::clock::micros;
use crate::config::Config;

/// The deadline for a batch, in round-trip times of the server. [`ServerDeadline`] clamps the
/// result.
const ROUND_TRIPS: u32 = 4;

/// The deadline for a new connection with all its checks, in round-trip times of the server.
const ROUND_TRIPS_TO_CONNECT: u32 = 10;

/// The minimum default deadline for the only server of a group. It is generous, because no other
/// server can answer while this one stalls, as when a large Redis begins to save its data or a
/// packet is lost.
const SINGLE_SERVER_DEADLINE: Duration = Duration::from_millis(500);

/// The deadline for the answers of one server. Unless the user has set it, it is longer for a
/// server that is far away or alone.
///
/// It is a multiple of the shortest recent round-trip time. A server that hangs completes no round
/// trip, so it never gets more time.
#[derive(Clone, Debug)]
pub(crate) struct ServerDeadline {
    least: Duration,
    most: Duration,
    /// The shortest recent round-trip time of the server, in microseconds.
    round_trip: Arc<AtomicU64>,
}

impl ServerDeadline {
    pub(crate) fn new(config: &Config, is_alone: bool) -> Self {
        let least = if is_alone { SINGLE_SERVER_DEADLINE } else { Duration::ZERO };
        let most = config.longest_server_deadline;
        Self::between(config.server_deadline.max(least).min(most), most)
    }

    /// A deadline that does not depend on the round-trip time.
    #[cfg(feature = "test-util")]
    pub(crate) fn fixed(deadline: Duration) -> Self {
        Self::between(deadline, deadline)
    }

    fn between(least: Duration, most: Duration) -> Self {
        Self { least, most, round_trip: Arc::default() }
    }

    /// The deadline for the answer to a batch.
    pub(crate) fn get(&self) -> Duration {
        self.of(ROUND_TRIPS)
    }

    /// How long commands wait for a new connection.
    pub(crate) fn to_connect(&self) -> Duration {
        self.of(ROUND_TRIPS_TO_CONNECT)
    }

    fn of(&self, round_trips: u32) -> Duration {
        let round_trip = Duration::from_micros(self.round_trip.load(Ordering::Relaxed));
        round_trip.saturating_mul(round_trips).clamp(self.least, self.most)
    }

    /// Sets the round-trip time from which the deadlines are computed.
    pub(crate) fn follow(&self, round_trip: Duration) {
        self.round_trip.store(micros(round_trip), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn millis(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// The deadlines for round-trip times of 0, 10, 80 and 5,000 ms.
    fn deadlines(config: &Config, is_alone: bool) -> [Duration; 4] {
        [0, 10, 80, 5_000].map(|round_trip| {
            let deadline = ServerDeadline::new(config, is_alone);
            deadline.follow(millis(round_trip));
            assert!(deadline.to_connect() >= deadline.get());
            deadline.get()
        })
    }

    #[test]
    fn the_default_deadline_follows_the_round_trip_time_up_to_an_eighth_of_the_ttl() {
        let config = Config::servers(["redis://a"]);
        let default = config.clone().build().unwrap();
        assert_eq!(deadlines(&default, false), [50, 50, 320, 1_250].map(millis));
        assert_eq!(deadlines(&default, true), [500, 500, 500, 1_250].map(millis));
        let short = config.clone().ttl(millis(800)).build().unwrap();
        assert_eq!(deadlines(&short, true), [millis(100); 4]);
        let set = config.server_deadline(millis(60)).build().unwrap();
        assert_eq!(deadlines(&set, true), [millis(60); 4]);
    }
}
