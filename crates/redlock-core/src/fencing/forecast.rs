//! Estimates how far other processes will have raised a fencing counter when this process's next
//! proposal reaches it.
//!
//! A *proposal* is a number that an attempt wants as its fencing token. The servers accept it only
//! if it is above their counter. If a proposal fails, the attempt reads the counter and proposes a
//! larger number, until one is accepted. That loop is called a *search*.
//!
//! Processes propose the time on the servers' clocks, and every attempt raises its counter, even a
//! denied attempt. So a busy counter advances as fast as the clocks. A proposal just above the
//! value that was read would fail, because the counter has advanced by one round trip when the
//! proposal arrives. The proposal has to allow for that time.
//!
//! But other processes then have to exceed that proposal. If each of them added a round trip to
//! whatever it has read, they would drive the counter ever further ahead of the clocks. So the
//! forecast is the largest of three estimates, one for each way in which a counter can move. If the
//! counter has jumped ahead only once, none of the estimates assumes that it keeps advancing from
//! there as fast as a clock. The *lead* is how far a number is ahead of this process's estimate of
//! the servers' time.
//!
//! | the counter is raised by processes that | estimate |
//! |---|---|
//! | follow the same clock | a round trip above the counter, but at most a round trip ahead of the clock |
//! | follow a clock that is ahead | the time plus the smallest lead that any read of this search has shown |
//! | count upwards one by one after a jump | a small part of a round trip above the counter |
//!
//! The second and third estimates are used only from the second read on. A read shows the counter
//! as the last attempt has left it, which may be a while ago. So each estimate has a margin, which
//! grows with every proposal that fails.
//!
//! For example, let a round trip take 320 µs, and the first read end at the time 1,000 µs. If the
//! counter is at 800, the forecast is 1,120. If the counter is at 9,000, the forecast is only
//! 1,320, and the second read, 320 µs later, decides. A counter at 9,320 follows a clock that is
//! ahead, so the forecast is 9,640. A counter at 9,001 has jumped once, so the forecast is 9,011.
//!
//! A wrong forecast is safe, because it only selects the number that is proposed, and the servers
//! still check that number. The search always proposes more than the counter that it has read, even
//! if the forecast is lower.

/// The margins of the three estimates, in the order of the table in the module's documentation.
/// Each failed proposal widens a margin by the round-trip time divided by its constant, so by 1/8,
/// 1/16 or 1/64 of a round trip. Wider margins save round trips, but let several slow processes
/// drive the counter ahead of the clocks.
const SAME_CLOCK_PARTS: u64 = 8;
const OTHER_CLOCK_PARTS: u64 = 16;
const COUNTING_PARTS: u64 = 64;

/// A round trip above this many microseconds (500 ms) may be a single stall. So the forecast caps
/// each round-trip time at this value, or at twice the time that it used for the previous read if
/// that is longer.
const PLAUSIBLE_ROUND_TRIP: u64 = 500_000;

/// One read of a counter. All values are microseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CounterRead {
    pub(crate) counter: u64,
    /// The time between the request and its reply, including the time that the request waited in
    /// this process's queue for the server.
    pub(crate) round_trip: u64,
    /// The estimated time on the servers' clocks when the reply arrived, as
    /// [`Proposals::time`](super::Proposals::time) returns it.
    pub(crate) time: u64,
}

/// What one search for a fencing token has learned about its counter.
#[derive(Debug, Default)]
pub(crate) struct Forecast {
    reads: u64,
    last_counter: u64,
    last_round_trip: u64,
    /// The smallest lead that any read so far has shown. The lead of a read is
    /// `counter + round_trip - time`: how far ahead of the time a proposal has to be to reach the
    /// counter one round trip later.
    least_lead: Option<u64>,
}

impl Forecast {
    /// Records `read`, and returns the number that the next proposal should reach.
    pub(crate) fn next_proposal(&mut self, read: CounterRead) -> u64 {
        let CounterRead { counter, round_trip, time } = read;
        let longest = self.last_round_trip.saturating_mul(2).max(PLAUSIBLE_ROUND_TRIP);
        let round_trip = round_trip.min(longest);
        let margin = |failures: u64, parts: u64| round_trip.saturating_mul(failures) / parts;

        let expected = counter.saturating_add(round_trip);
        let lead = expected.saturating_sub(time);
        let least_lead = self.least_lead.map_or(lead, |least| least.min(lead));

        let same_clock = expected.saturating_add(margin(self.reads, SAME_CLOCK_PARTS));
        let mut forecast = same_clock.min(time.saturating_add(round_trip));
        // The other two estimates need two reads. A single read does not show whether a counter
        // that is ahead keeps advancing, or has jumped ahead once and stays there.
        if self.reads > 0 {
            let lead = least_lead.saturating_add(margin(self.reads - 1, OTHER_CLOCK_PARTS));
            // If the counter has hardly grown since the last read, it does not follow a clock. So
            // expect it to grow by at most twice as much as it just has.
            let growth = counter.saturating_sub(self.last_counter);
            let plausible = counter.saturating_add(growth.saturating_mul(2));
            let other_clock = time.saturating_add(lead).min(plausible);
            let counting = counter.saturating_add(margin(self.reads + 1, COUNTING_PARTS));
            forecast = forecast.max(other_clock).max(counting);
        }

        *self = Self {
            reads: self.reads + 1,
            last_counter: counter,
            last_round_trip: round_trip,
            least_lead: Some(least_lead),
        };
        forecast
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the forecast after each of three reads that find these `counters`. Each read takes
    /// 320 µs, and the first ends at the time 1,000 µs.
    fn forecasts(counters: [u64; 3]) -> [u64; 3] {
        let mut forecast = Forecast::default();
        let mut time = 680;
        counters.map(|counter| {
            time += 320;
            forecast.next_proposal(CounterRead { counter, round_trip: 320, time })
        })
    }

    #[test]
    fn a_counter_that_follows_the_clock_is_expected_a_round_trip_further() {
        assert_eq!(forecasts([800, 1_120, 1_440]), [1_120, 1_440 + 40, 1_760 + 80]);
    }

    #[test]
    fn a_very_long_round_trip_counts_only_if_it_repeats() {
        let mut forecast = Forecast::default();

        let leads = [8_000_000, 16_000_000].map(|time| {
            forecast.next_proposal(CounterRead { counter: time, round_trip: 8_000_000, time })
                - time
        });

        assert_eq!(leads, [500_000, 1_000_000]);
    }

    #[test]
    fn a_steady_lead_is_followed_from_the_second_read_on() {
        assert_eq!(forecasts([9_000, 9_320, 9_640]), [1_320, 9_640, 9_960 + 20]);
    }

    #[test]
    fn a_counter_that_has_jumped_ahead_is_passed_by_little() {
        assert_eq!(forecasts([9_000, 9_001, 9_012]), [1_320, 9_001 + 10, 9_012 + 22]);
        assert_eq!(forecasts([800, 5_000, 9_000]), [1_120, 5_000 + 10, 9_000 + 15]);
    }
}
