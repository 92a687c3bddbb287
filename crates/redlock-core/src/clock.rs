//! The clock that measures leases.
//!
//! `std::time::Instant` stops while the machine is suspended. A lease measured with `Instant` would
//! seem valid long after its key expired on the servers. [`SystemClock`] keeps running during a
//! suspension. Tests can use their own [`Clock`].

use std::fmt;
use std::future::pending;
use std::ops::Add;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A point in time on a [`Clock`], counted from the origin of that clock.
///
/// Moments of different clocks can't be compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Moment(Duration);

impl Moment {
    /// The latest possible moment. A timer that is set to this moment never fires.
    pub(crate) const NEVER: Self = Self(Duration::MAX);

    /// Returns the moment `since_origin` after the clock's origin.
    #[must_use]
    pub const fn from_origin(since_origin: Duration) -> Self {
        Self(since_origin)
    }

    /// Returns the time from `earlier` to this moment; zero if `earlier` is later.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    /// Returns the moment that lies `duration` before this one, but not before the clock's origin.
    pub(crate) const fn earlier_by(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(duration))
    }
}

impl Add<Duration> for Moment {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(duration))
    }
}

/// The source of time that decides whether a lease is still valid.
///
/// A clock must never run backwards, and should not stop while the machine is suspended. It is read
/// several times for each lock, so it should be fast.
pub trait Clock: fmt::Debug + Send + Sync + 'static {
    /// Returns the current moment.
    fn now(&self) -> Moment;

    /// Returns the time of the wall clock in microseconds since 1970.
    ///
    /// If [`max_clock_skew`](crate::config::ConfigBuilder::max_clock_skew) is set, this time is
    /// compared with the clocks of the servers. Leases don't depend on the wall clock time that
    /// this method returns.
    fn unix_micros(&self) -> u64 {
        let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since_1970.as_micros()).unwrap_or_default()
    }
}

/// The time on a [`SystemClock`] that the whole process shares.
pub(crate) fn system_now() -> Moment {
    static CLOCK: LazyLock<SystemClock> = LazyLock::new(SystemClock::new);
    CLOCK.now()
}

/// Converts a duration to whole milliseconds, the unit of Redis. Rounds down.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Converts a duration to whole microseconds. Rounds down.
pub(crate) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// Waits until `time`, or forever if it is `None`.
pub(crate) async fn until(time: Option<tokio::time::Instant>) {
    match time {
        Some(time) => tokio::time::sleep_until(time).await,
        None => pending().await,
    }
}

impl<C: Clock> Clock for Arc<C> {
    fn now(&self) -> Moment {
        (**self).now()
    }

    fn unix_micros(&self) -> u64 {
        (**self).unix_micros()
    }
}

/// The default clock. It never runs backwards.
///
/// On Linux it reads `CLOCK_BOOTTIME`, which keeps running while the machine is suspended. In
/// addition, whenever the wall clock jumps forward, `SystemClock` jumps forward by the same amount.
/// The reason is that after a virtual machine was frozen, the wall clock is often the only clock
/// that gets corrected. Such a jump may end a lease too early, which is safe, whereas a lease that
/// ends too late is not.
///
/// On other systems, `SystemClock` reads the monotonic clock.
#[derive(Debug, Default)]
pub struct SystemClock {
    #[cfg(target_os = "linux")]
    steps: linux::ForwardSteps,
}

impl SystemClock {
    /// Creates a clock.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }
}

impl Clock for SystemClock {
    fn now(&self) -> Moment {
        cfg_select! {
            target_os = "linux" => self.steps.moment(linux::realtime, linux::boottime),
            // On Apple's systems, `CLOCK_MONOTONIC` keeps running while the machine is suspended.
            // `Instant` stops during that time.
            target_vendor = "apple" => {
                use rustix::time::{ClockId, clock_gettime};
                Moment(Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default())
            }
            _ => {
                use std::sync::OnceLock;
                use std::time::Instant;
                static ORIGIN: OnceLock<Instant> = OnceLock::new();
                Moment(ORIGIN.get_or_init(Instant::now).elapsed())
            }
        }
    }
}

#[cfg(target_os = "linux")]
mod linux {
    use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
    use std::time::Duration;

    use parking_lot::Mutex;
    use rustix::time::{ClockId, Timespec, clock_gettime};

    use super::Moment;

    /// The smallest change of the offset between wall clock and boot clock that counts as a step,
    /// in nanoseconds. A *step* is a sudden jump of the wall clock. Smaller changes are noise,
    /// because the clocks are read one after the other.
    const MIN_STEP_NANOS: u64 = 1_000_000;

    pub(super) fn boottime() -> Duration {
        duration(clock_gettime(ClockId::Boottime))
    }

    pub(super) fn realtime() -> Duration {
        duration(clock_gettime(ClockId::Realtime))
    }

    fn duration(time: Timespec) -> Duration {
        Duration::try_from(time).unwrap_or_default()
    }

    /// The sum of all forward steps of the wall clock, in nanoseconds.
    ///
    /// A backward step is not subtracted from the sum. It only changes the offset from which later
    /// steps are measured. For example, if the wall clock is set back by an hour, and then forward
    /// by a minute, the sum grows by one minute.
    #[derive(Debug, Default)]
    pub(super) struct ForwardSteps {
        sum: AtomicU64,
        /// The wall clock minus the boot clock, in nanoseconds. It is 0 before the first
        /// measurement.
        offset: AtomicI64,
        updating: Mutex<()>,
    }

    impl ForwardSteps {
        pub(super) fn moment(
            &self,
            realtime: impl Fn() -> Duration,
            boottime: impl Fn() -> Duration,
        ) -> Moment {
            let real = realtime();
            let boot = boottime();
            let known = self.offset.load(Ordering::Acquire);
            if difference(real, boot).abs_diff(known) > MIN_STEP_NANOS {
                self.update(realtime, boottime);
            }
            Moment(boot + Duration::from_nanos(self.sum.load(Ordering::Relaxed)))
        }

        /// Measures the offset between the clocks again, and if the offset has grown, adds the
        /// difference to `sum`. The mutex keeps two threads from counting the same step.
        ///
        /// The process can be paused between two reads, so the offset is only known to lie in
        /// `least..=most`. A step is assumed only if the stored offset is outside that range.
        fn update(&self, realtime: impl Fn() -> Duration, boottime: impl Fn() -> Duration) {
            let _updating = self.updating.lock();
            let before = boottime();
            let real = realtime();
            let after = boottime();
            let least = difference(real, after);
            let most = difference(real, before);
            let known = self.offset.load(Ordering::Relaxed);
            // The first measurement has no stored offset to compare with, so it stores `most`. A
            // lower value would be too small if the process was paused during these reads. The next
            // measurement would then find a larger offset, and mistake the difference for a forward
            // step.
            let offset = if known == 0 { most } else { known.max(least).min(most) };
            if offset > known {
                self.sum.fetch_add(offset.abs_diff(known), Ordering::Relaxed);
            }
            self.offset.store(offset, Ordering::Release);
        }
    }

    fn difference(real: Duration, boot: Duration) -> i64 {
        nanos(real).saturating_sub(nanos(boot))
    }

    fn nanos(duration: Duration) -> i64 {
        i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
    }
}

/// A clock that follows tokio's time, which tests can pause and advance.
///
/// [`Redlock::in_memory`](crate::Redlock::in_memory) uses it. Its leases therefore expire under
/// `tokio::time::pause` as well.
#[derive(Debug)]
pub struct TokioClock {
    origin: tokio::time::Instant,
}

impl Default for TokioClock {
    fn default() -> Self {
        Self { origin: tokio::time::Instant::now() }
    }
}

impl Clock for TokioClock {
    fn now(&self) -> Moment {
        Moment(self.origin.elapsed())
    }
}

/// Sleeps until `moment`. It reads the clock at least once a second, because tokio's timers stop
/// while the machine is suspended, whereas `clock` keeps running.
pub(crate) async fn sleep_until(clock: &dyn Clock, moment: Moment) {
    if moment == Moment::NEVER {
        return pending().await;
    }
    loop {
        let left = moment.since(clock.now());
        if left.is_zero() {
            return;
        }
        tokio::time::sleep(left.min(Duration::from_secs(1))).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn the_time_since_a_later_moment_is_zero() {
        let early = Moment::from_origin(Duration::from_secs(1));
        let late = early + Duration::from_secs(2);
        assert_eq!(late.since(early), Duration::from_secs(2));
        assert_eq!(early.since(late), Duration::ZERO);
    }

    #[test]
    fn the_system_clock_does_not_run_backwards() {
        let clock = SystemClock::new();
        let mut last = clock.now();
        for _ in 0..10_000 {
            let now = clock.now();
            assert!(now >= last);
            last = now;
        }
    }

    /// The wall clock and the boot clock of a simulated machine. After each read of either clock,
    /// both advance by `pause`.
    #[cfg(target_os = "linux")]
    #[derive(Default)]
    struct Machine {
        steps: linux::ForwardSteps,
        real: Cell<Duration>,
        boot: Cell<Duration>,
        pause: Cell<Duration>,
    }

    #[cfg(target_os = "linux")]
    impl Machine {
        fn new() -> Self {
            let machine = Self::default();
            machine.real.set(Duration::from_secs(1_000_000));
            machine.boot.set(Duration::from_secs(100));
            machine
        }

        fn read(&self, clock: &Cell<Duration>) -> Duration {
            let time = clock.get();
            self.real.set(self.real.get() + self.pause.get());
            self.boot.set(self.boot.get() + self.pause.get());
            time
        }

        fn now(&self) -> Moment {
            self.steps.moment(|| self.read(&self.real), || self.read(&self.boot))
        }
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn the_clock_follows_each_forward_step_of_the_wall_clock_but_no_step_back() {
        let machine = Machine::new();
        let start = machine.now();
        let real = machine.real.get();
        let step = Duration::from_secs(60);

        machine.real.set(real + step);
        assert_eq!(machine.now().since(start), step);

        machine.real.set(real - 500 * step);
        assert_eq!(machine.now().since(start), step);

        machine.real.set(real - 499 * step);
        assert_eq!(machine.now().since(start), 2 * step, "a step after the one back");
        assert_eq!(machine.now().since(start), 2 * step);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_pause_between_the_reads_of_two_clocks_is_no_forward_step() {
        let machine = Machine::new();

        let start = machine.now();
        let began = machine.boot.get();
        for millis in [0, 20, 0, 300, 2, 0] {
            machine.pause.set(Duration::from_millis(millis));
            machine.now();
        }
        let passed = machine.boot.get() - began;

        assert_eq!(machine.now().since(start), passed);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_pause_during_the_first_look_at_the_clocks_is_no_forward_step() {
        let machine = Machine::new();
        let pause = Duration::from_millis(300);
        machine.pause.set(pause);
        let start = machine.now();
        machine.pause.set(Duration::ZERO);
        assert_eq!(machine.now().since(start), 4 * pause);
    }

    #[tokio::test(start_paused = true)]
    async fn a_sleep_ends_at_its_moment_on_the_clock() {
        let clock = TokioClock::default();
        let end = clock.now() + Duration::from_secs(5);
        sleep_until(&clock, end).await;
        assert_eq!(clock.now(), end);
    }
}
