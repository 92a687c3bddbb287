//! When a server's report was made, and what that tells about the server's clock.
//!
//! A server makes its report at some moment between the sending of the request and the reading of
//! the reply. Either can be delayed, for example while this process is suspended, so only these two
//! bounds are known. Code that needs the moment of a report uses the bound that is safe if there
//! was a delay.
//!
//! For example, a request is sent at 0 s, and its reply, read at 2 s, says that the quarantine has
//! 10 s left. The quarantine ends between 10 s and 12 s, so this process waits until 12 s.
//!
//! | question | bound |
//! |---|---|
//! | Is a quarantine over? Is a forgotten lock over? | latest |
//! | Which time is it on the server, for a fencing token? | latest |
//! | Is the report newer than another one? Does the server still remember a lifetime? | earliest |
//! | Did the previous server still answer when the present one ran? | earliest |
//! | Is the clock of the server wrong? | the bound that is nearer to the server's time |

use std::time::Duration;

use tokio::time::Instant;

use crate::clock::micros;

/// The earliest and the latest moment at which a server can have run a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Observed {
    /// Just before the request was sent.
    pub(crate) earliest: Instant,
    /// When the reply was read.
    pub(crate) latest: Instant,
}

impl Observed {
    /// Returns the bounds for a reply that is read now, and whose request was sent just after
    /// `sent_at`.
    pub(crate) fn since(sent_at: Instant) -> Self {
        Self { earliest: sent_at, latest: Instant::now() }
    }

    /// Returns the bounds for a report that this process creates itself, without a request to the
    /// server. Both bounds are the present moment.
    pub(crate) fn now() -> Self {
        let now = Instant::now();
        Self { earliest: now, latest: now }
    }

    pub(crate) fn round_trip(self) -> Duration {
        self.latest.saturating_duration_since(self.earliest)
    }
}

/// The estimate of a server's clock, from all its reports so far. Times are in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ServerClock {
    /// What the server's clock showed at `Proposals::origin`, a fixed instant of this process.
    ///
    /// The estimate is a lower bound, because this process proposes fencing tokens from it. After a
    /// loss of data the fencing counters begin again at the server's real time, so earlier tokens
    /// must not be ahead of that time, even if a request was delayed (`model --mutant M58`).
    pub(crate) at_origin: u64,
    /// The shortest round-trip time that was observed.
    pub(crate) round_trip: u64,
}

impl ServerClock {
    /// Updates the estimate `before` with a `time` that the server read from its clock within
    /// `observed`.
    ///
    /// The estimate moves only as far as needed to fit the new report. For example, a request is
    /// sent 10 µs after `origin`, its reply is read at 30 µs, and `time` is 1,000. Then `at_origin`
    /// lies between 970 and 990: an estimate of 980 stays, and one of 960 becomes 970. A slow reply
    /// has wide bounds, and so changes nothing.
    pub(crate) fn of(before: Option<Self>, time: u64, observed: Observed, origin: Instant) -> Self {
        let at_origin_if =
            |moment: Instant| time.saturating_sub(micros(moment.saturating_duration_since(origin)));
        let least = at_origin_if(observed.latest);
        let most = at_origin_if(observed.earliest);
        let round_trip = micros(observed.round_trip());
        before.map_or(Self { at_origin: least, round_trip }, |before| Self {
            at_origin: before.at_origin.min(most).max(least),
            round_trip: before.round_trip.min(round_trip),
        })
    }
}
