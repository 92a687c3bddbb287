//! The in-flight window of a lane: the number of batches that may be sent and unanswered at once.
//!
//! If the window is full, a new command has to wait, for up to a round trip. But each batch costs
//! the client and the server a system call and, in the default mode, a [data-loss
//! check](crate::quarantine::data_loss_check). So the window is wide while the client and the
//! server have time to spare, and narrow when they are busy, which makes the batches fewer and
//! larger.
//!
//! The round-trip times show how busy the client and the server are. The shortest round trip of a
//! small batch is the *minimum round-trip time*, `min_rtt`. The average time by which round trips
//! exceed `min_rtt` is the *queueing* time, in which batches wait for the client or the server, or
//! are being worked on. The window allows `min_rtt / (queueing / 2)` batches. If commands arrive
//! evenly, a command then waits for room in the window for less than the queueing time. Nothing
//! paces the batches, so a burst can fill the window at once.
//!
//! For example, suppose that `min_rtt` is 1 ms. If round trips take 1.5 ms, the queueing time is
//! 0.5 ms, and the window allows 4 batches. If they take 1.2 ms, it allows 10.

use std::time::Duration;

/// The largest window. With this window, a command waits for room for a sixteenth of a round trip
/// on average.
const MAX_WINDOW: u128 = 16;

/// The largest value of [`Window::size_when_busy`], the size that the window keeps however busy the
/// client or the server is.
const MAX_BUSY_WINDOW: u128 = 8;

/// The lower limit of the spacing, which is the intended time between two batches. The window size
/// is `min_rtt / spacing`. This limit is about the CPU time of a small batch.
const MIN_SPACING: Duration = Duration::from_micros(40);

/// The upper limit of the spacing between batches, which is reached when the client or the server
/// is busy. With a longer spacing, both would be idle while the batches are on the network.
const MAX_SPACING: Duration = Duration::from_micros(350);

/// Below this round-trip time, the server counts as local and gets one batch at a time. Such a
/// round trip is mostly CPU time of the client and the server, so more batches only add work.
const LOCAL_ROUND_TRIP: Duration = Duration::from_micros(120);

/// The queueing time is an average over about this number of batches.
const AVERAGED_BATCHES: u32 = 16;

/// A batch with at most this many commands is small enough for its round trip to be a sample of
/// `min_rtt`.
const SMALL_BATCH: usize = 2;

#[derive(Debug, Default)]
pub(crate) struct Window {
    /// The shortest recent round trip of batches of any size.
    recent: Shortest<64>,
    /// The shortest round trip of small batches. Under high load few batches are small, so this
    /// value gets few new samples, and stays at what was measured before the load.
    min_rtt: Shortest<256>,
    queueing: Duration,
    size: usize,
}

impl Window {
    /// Records that a batch with this number of `commands` was answered after `round_trip`, and
    /// recomputes the window size.
    pub(crate) fn observe(&mut self, round_trip: Duration, commands: usize) {
        self.recent.observe(round_trip);
        if commands <= SMALL_BATCH || self.min_rtt.value.is_none_or(|known| round_trip < known) {
            self.min_rtt.observe(round_trip);
        }
        let min_rtt = self.min_rtt();
        // Cap the sample, so that one long stall does not narrow the window for long.
        let queueing = round_trip.saturating_sub(min_rtt).min(2 * min_rtt);
        self.queueing = (self.queueing * (AVERAGED_BATCHES - 1) + queueing) / AVERAGED_BATCHES;
        let spacing = (self.queueing / 2).clamp(MIN_SPACING, MAX_SPACING);
        let batches = (min_rtt.as_micros() / spacing.as_micros()).min(MAX_WINDOW);
        self.size = if min_rtt < LOCAL_ROUND_TRIP { 1 } else { batches as usize };
    }

    /// The shortest of the recent round trips.
    pub(crate) fn shortest(&self) -> Duration {
        self.recent.value.unwrap_or_default()
    }

    /// The round trip while neither the client nor the server is busy.
    pub(crate) fn min_rtt(&self) -> Duration {
        self.min_rtt.value.unwrap_or_default()
    }

    /// True if the server answers as quickly as one on the same machine: `min_rtt` is below
    /// [`LOCAL_ROUND_TRIP`], and the window allows only one batch.
    pub(crate) fn is_near(&self) -> bool {
        self.min_rtt() < LOCAL_ROUND_TRIP && self.size() == 1
    }

    pub(crate) fn size(&self) -> usize {
        self.size.max(self.size_when_busy())
    }

    /// Returns the lower limit of the window size. This limit is computed from the round trips of
    /// all batches, large ones included. So if the network latency rises while no batch is small
    /// enough to update `min_rtt`, the window still grows.
    pub(crate) fn size_when_busy(&self) -> usize {
        let batches = self.shortest().as_micros() / MAX_SPACING.as_micros();
        batches.clamp(1, MAX_BUSY_WINDOW) as usize
    }
}

/// Tracks the minimum of the most recent samples. The minimum covers the last `N` to 2 × `N`
/// samples.
#[derive(Debug, Default)]
struct Shortest<const N: u32> {
    value: Option<Duration>,
    /// The shortest of the last `count` samples. It replaces `value` when `count` reaches `N`.
    next: Option<Duration>,
    count: u32,
}

impl<const N: u32> Shortest<N> {
    fn observe(&mut self, sample: Duration) {
        for shortest in [&mut self.value, &mut self.next] {
            *shortest = Some(shortest.map_or(sample, |shortest| shortest.min(sample)));
        }
        self.count += 1;
        if self.count == N {
            self.value = self.next.take();
            self.count = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the window size after many batches, each with this number of `commands` and a round
    /// trip of `micros` microseconds.
    fn size_after(window: &mut Window, micros: u64, commands: usize) -> usize {
        (0..512).for_each(|_| window.observe(Duration::from_micros(micros), commands));
        window.size()
    }

    #[test]
    fn the_window_grows_with_the_round_trip_time() {
        assert_eq!(Window::default().size(), 1);
        let idle_at = |micros| size_after(&mut Window::default(), micros, 1);
        assert_eq!([0, 80, 200, 500, 1_000, 50_000].map(idle_at), [1, 1, 5, 12, 16, 16]);
    }

    #[test]
    fn the_window_is_narrow_only_while_the_client_or_the_server_is_busy() {
        let mut window = Window::default();
        size_after(&mut window, 1_000, 1);
        let busy = [1_200, 1_500].map(|micros| size_after(&mut window, micros, 50));

        assert_eq!(busy, [10, 4]);
        assert_eq!(size_after(&mut window, 1_000, 1), 16);

        window.observe(Duration::from_millis(30), 1);
        assert!(window.size() >= 15, "one late answer is no load");
    }

    #[test]
    fn large_batches_do_not_make_a_near_server_look_distant() {
        let mut window = Window::default();
        window.observe(Duration::from_micros(50), 1);
        assert_eq!(size_after(&mut window, 600, 100), 1);
        assert_eq!(window.shortest(), Duration::from_micros(600));
    }

    #[test]
    fn the_window_opens_on_a_longer_path_even_if_no_batch_is_small() {
        for before in [50, 300] {
            let mut window = Window::default();
            size_after(&mut window, before, 1);
            assert_eq!(size_after(&mut window, 3_000, 12), 8);
            assert!(!window.is_near());
        }
    }

    #[test]
    fn the_window_follows_a_change_of_the_round_trip_time() {
        let mut window = Window::default();
        assert_eq!(size_after(&mut window, 50, 1), 1);
        assert_eq!(size_after(&mut window, 500, 1), 12);
        window.observe(Duration::from_micros(80), 20);
        assert_eq!(window.size(), 1);
    }
}
