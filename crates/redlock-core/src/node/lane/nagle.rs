//! Detects whether a connection uses Nagle's algorithm, which the `redis` crate leaves on by
//! default.
//!
//! With that algorithm, the operating system holds a small write back until the previous write is
//! acknowledged, which takes a round trip. So writing a second batch before the first is answered
//! gains nothing, and even does harm. The second batch leaves only when the reply to the first
//! arrives. The commands that callers enqueue in response to that reply are then held back behind
//! the second batch, for another whole round trip. A lane therefore sends one batch at a time on
//! such a connection.
//!
//! A connection from an application's pool does not expose its socket, so only the timing of
//! batches can reveal the algorithm. For example, suppose that a round trip takes 10 ms, and that
//! small batches are written at 0 ms and at 2 ms. Their replies should arrive at 10 ms and 12 ms.
//! If the second reply arrives at 20 ms instead, a whole round trip after the first, the second
//! batch was probably held back.

use std::time::Duration;

use tokio::time::Instant;

/// The detector assumes Nagle's algorithm once `NagleDetector::evidence` has reached this number of
/// round trips, which takes at least this many batches that were held back.
const ROUND_TRIPS_OF_EVIDENCE: u32 = 8;

/// The detector stops assuming Nagle's algorithm after this many slow batches in a row that were
/// sent with nothing else in flight. The algorithm never delays such a batch, so the cause must be
/// a slow server or a busy runtime.
const SLOW_BATCHES: u32 = 8;

/// How long Nagle's algorithm is assumed at most. The lane then tries overlapping batches again.
const ASSUMED_FOR: Duration = Duration::from_secs(10);

/// The detector ignores batches with more commands than this, because their size alone can make
/// them late.
const SMALL_BATCH: usize = 16;

/// When a batch was sent and answered.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Flight {
    pub(crate) sent_at: Instant,
    pub(crate) answered_at: Instant,
    pub(crate) commands: usize,
}

#[derive(Debug, Default)]
pub(crate) struct NagleDetector {
    last_answered_at: Option<Instant>,
    /// The evidence for Nagle's algorithm. It grows by a round trip with each batch that was held
    /// back, and shrinks with each batch that was not.
    evidence: Duration,
    assumed_until: Option<Instant>,
    /// The number of slow batches in a row that were sent with no other batch in flight.
    slow_alone: u32,
}

impl NagleDetector {
    /// Updates the evidence for Nagle's algorithm with the next answered batch.
    pub(crate) fn observe(&mut self, flight: Flight, min_rtt: Duration) {
        self.assumed_until.take_if(|until| *until <= flight.answered_at);
        let Some(previous) = self.last_answered_at.replace(flight.answered_at) else { return };
        let head_start = previous.saturating_duration_since(flight.sent_at);
        if flight.commands > SMALL_BATCH {
            return;
        }
        if head_start.is_zero() && self.holds_writes() {
            let is_slow = flight.answered_at - flight.sent_at > min_rtt * 3 / 2;
            self.slow_alone = if is_slow { self.slow_alone + 1 } else { 0 };
            self.assumed_until.take_if(|_| self.slow_alone >= SLOW_BATCHES);
        }
        if head_start < min_rtt / 2 {
            return;
        }
        let gap = flight.answered_at - previous;
        self.evidence = if gap >= min_rtt * 3 / 4 {
            // Add `min_rtt` and not `gap`, so that one long stall is not enough evidence.
            self.evidence + min_rtt
        } else {
            self.evidence.saturating_sub(2 * gap)
        };
        if self.evidence >= min_rtt * ROUND_TRIPS_OF_EVIDENCE {
            self.evidence = Duration::ZERO;
            self.slow_alone = 0;
            self.assumed_until = Some(flight.answered_at + ASSUMED_FOR);
        }
    }

    /// True if the connection seems to use Nagle's algorithm, and so to hold small writes back.
    pub(crate) fn holds_writes(&self) -> bool {
        self.assumed_until.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN_RTT: Duration = Duration::from_millis(1);

    /// Returns a detector that has observed 30 ms of batches, one every `interval`, each with this
    /// number of `commands`. `answered_at` maps the time at which a batch is sent to the time at
    /// which it is answered. All times are in microseconds.
    fn after_batches(
        began: Instant,
        interval: usize,
        commands: usize,
        answered_at: impl Fn(u64) -> u64,
    ) -> NagleDetector {
        let at = |micros| began + Duration::from_micros(micros);
        let mut detector = NagleDetector::default();
        for sent in (0..30_000).step_by(interval) {
            let flight = Flight { sent_at: at(sent), answered_at: at(answered_at(sent)), commands };
            detector.observe(flight, MIN_RTT);
        }
        detector
    }

    #[test]
    fn batches_that_leave_once_in_a_round_trip_show_nagles_algorithm_for_a_while() {
        let began = Instant::now();
        let held = |sent: u64| (sent + 1).next_multiple_of(1_000) + 1_000;

        assert!(after_batches(began, 300, 1, held).holds_writes());

        // Here one batch is sent in each round trip, as if each reply triggered the next batch.
        let mut detector = after_batches(began, 1_000, 1, held);
        assert!(detector.holds_writes());

        let sent_at = began + 2 * ASSUMED_FOR;
        detector.observe(Flight { sent_at, answered_at: sent_at + MIN_RTT, commands: 1 }, MIN_RTT);
        assert!(!detector.holds_writes());
    }

    #[test]
    fn the_assumption_ends_if_batches_are_slow_even_when_they_travel_alone() {
        for (round_trip, is_nagle) in [(MIN_RTT, true), (3 * MIN_RTT, false)] {
            let began = Instant::now();
            let mut detector = after_batches(began, 1_000, 1, |sent| sent + 3_000);
            assert!(detector.holds_writes());
            for number in 0..SLOW_BATCHES {
                let sent_at = began + Duration::from_secs(1) + number * round_trip;
                let flight = Flight { sent_at, answered_at: sent_at + round_trip, commands: 1 };
                detector.observe(flight, MIN_RTT);
            }
            assert_eq!(detector.holds_writes(), is_nagle);
        }
    }

    #[test]
    fn a_steady_flow_large_batches_or_a_pause_are_not_taken_for_nagles_algorithm() {
        let began = Instant::now();
        assert!(!after_batches(began, 300, 1, |sent| sent + 3_000).holds_writes());
        assert!(!after_batches(began, 1_000, 200, |sent| sent + 2_000).holds_writes());
        let paused =
            |sent: u64| if sent < 5_000 { sent + 1_000 } else { (sent + 1_000).max(25_000) };
        assert!(!after_batches(began, 300, 1, paused).holds_writes());
    }
}
