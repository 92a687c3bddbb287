//! The events of a history, with a clock that all processes of the host share.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::ops::Add;
use std::path::Path;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// An instant in nanoseconds of `CLOCK_MONOTONIC`. Processes of one host can compare instants until
/// the host reboots.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Stamp(u64);

impl Stamp {
    /// Later than every other instant.
    pub const END: Self = Self(u64::MAX);

    /// The present instant.
    #[must_use]
    pub fn now() -> Self {
        let now = clock_gettime(ClockId::Monotonic);
        let seconds = u64::try_from(now.tv_sec).expect("the clock starts at zero");
        let nanos = u64::try_from(now.tv_nsec).expect("nanoseconds are positive");
        Self(seconds * 1_000_000_000 + nanos)
    }

    /// The same instant as `instant`, or an earlier one if the thread was suspended during the
    /// conversion. A later one would extend a hold beyond its end.
    #[must_use]
    pub fn of(instant: Instant) -> Self {
        let stamp = Self::now();
        let now = Instant::now();
        match instant.checked_duration_since(now) {
            Some(ahead) => stamp + ahead,
            None => Self(stamp.0.saturating_sub(nanos(now.saturating_duration_since(instant)))),
        }
    }

    /// The time since an earlier instant, or zero.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Stamp {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(nanos(duration)))
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// One line of a history.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "lowercase")]
pub enum Event {
    /// A client acquired a lock.
    Acquired {
        /// The locked key.
        key: String,
        /// The name of the client, unique across all processes.
        client: String,
        /// When the acquisition returned.
        at: Stamp,
        /// The end of the validity.
        until: Stamp,
        /// The fencing token, if the lock has one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        fence: Option<Fence>,
    },
    /// A client read a later end of the validity than before.
    Extended {
        /// The locked key.
        key: String,
        /// The name of the client.
        client: String,
        /// When the client read it.
        at: Stamp,
        /// The end of the validity.
        until: Stamp,
    },
    /// A client releases a lock.
    Released {
        /// The locked key.
        key: String,
        /// The name of the client.
        client: String,
        /// When the release was called.
        at: Stamp,
    },
}

/// A fencing token, and when its lock was requested. The order of tokens is promised relative to
/// the request, not only to the return.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// When the acquisition was called.
    pub requested: Stamp,
    /// The token.
    pub token: u64,
    /// Whether only a wall clock orders it after earlier tokens.
    #[serde(default)]
    pub by_clock: bool,
}

impl Event {
    /// When the event happened.
    #[must_use]
    pub fn at(&self) -> Stamp {
        match self {
            Self::Acquired { at, .. } | Self::Extended { at, .. } | Self::Released { at, .. } => {
                *at
            }
        }
    }
}

/// Events from many tasks, threads and processes. The default is in memory.
#[derive(Debug, Default)]
pub struct History {
    events: Mutex<Vec<Event>>,
    file: Option<File>,
}

impl History {
    /// Creates a history that is only appended to a file, one JSON object per line. Several
    /// processes may write to the same file; [`read`](Self::read) returns the events of all of
    /// them.
    ///
    /// # Errors
    ///
    /// When the file cannot be opened.
    pub fn to_file(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().create(true).append(true).open(path)?;
        Ok(Self { file: Some(file), ..Self::default() })
    }

    /// Reads a file that [`to_file`](Self::to_file) wrote.
    ///
    /// # Errors
    ///
    /// When the file cannot be read, or a line is not an event; the error names the line.
    pub fn read(path: &Path) -> io::Result<Self> {
        let text = std::fs::read_to_string(path)?;
        let events = text.lines().enumerate().map(|(index, line)| {
            serde_json::from_str(line).map_err(|error| {
                let place = format!("{}:{}: {error}", path.display(), index + 1);
                io::Error::new(io::ErrorKind::InvalidData, place)
            })
        });
        Ok(Self { events: Mutex::new(events.collect::<io::Result<_>>()?), file: None })
    }

    /// Reads all files of a directory that [`to_file`](Self::to_file) wrote.
    ///
    /// # Errors
    ///
    /// The errors of [`read`](Self::read), and an unreadable directory.
    pub fn read_all(directory: &Path) -> io::Result<Self> {
        let mut events = Vec::new();
        for file in std::fs::read_dir(directory)? {
            events.append(Self::read(&file?.path())?.events.get_mut());
        }
        Ok(Self { events: Mutex::new(events), file: None })
    }

    /// Records that `client` holds `key` until `until`. Call it immediately after the acquisition
    /// returns.
    pub fn acquired(&self, key: &str, client: &str, until: Stamp) {
        let at = Stamp::now();
        let key = key.to_owned();
        let client = client.to_owned();
        self.record(Event::Acquired { key, client, at, until, fence: None });
    }

    /// Records that `client` no longer relies on `key`. Call it *before* the lock is released or
    /// dropped, because another client may acquire the lock immediately afterwards.
    pub fn released(&self, key: &str, client: &str) {
        let at = Stamp::now();
        let key = key.to_owned();
        let client = client.to_owned();
        self.record(Event::Released { key, client, at });
    }

    /// Records an event. Panics if it cannot be written to the file.
    pub fn record(&self, event: Event) {
        let Some(mut file) = self.file.as_ref() else { return self.events.lock().push(event) };
        let mut line = serde_json::to_vec(&event).expect("an event is valid JSON");
        line.push(b'\n');
        // A single write to a file opened for appending keeps the lines of several processes apart.
        file.write_all(&line).expect("the history can be written");
    }

    /// All events in memory, in the order in which they were recorded.
    #[must_use]
    pub fn events(&self) -> Vec<Event> {
        self.events.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stamps_agree_with_std_instants() {
        let before = Stamp::now();
        let instant = Instant::now();
        let after = Stamp::now();
        let minute = Duration::from_secs(60);
        let slack = Duration::from_secs(1);

        for (ahead, stamp) in
            [(Duration::ZERO, Stamp::of(instant)), (minute, Stamp::of(instant + minute))]
        {
            assert!(stamp <= after + ahead, "never later");
            assert!(stamp + slack >= before + ahead, "hardly earlier");
        }
    }

    #[test]
    fn two_writers_of_one_file_produce_one_history() {
        let dir = tempfile::tempdir().unwrap();

        let path = dir.path().join("history");
        let one = History::to_file(&path).unwrap();
        let two = History::to_file(&path).unwrap();
        one.acquired("k", "a", Stamp::now() + Duration::from_secs(1));
        two.acquired("k", "b", Stamp::now() + Duration::from_secs(1));
        one.released("k", "a");
        let read = History::read(&path).unwrap().events();
        let acquired = |event: &Event| matches!(event, Event::Acquired { .. });

        assert_eq!(read.iter().map(acquired).collect::<Vec<_>>(), [true, true, false]);
    }

    #[test]
    fn the_error_for_an_invalid_history_names_the_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history");
        History::to_file(&path).unwrap().released("k", "a");
        OpenOptions::new().append(true).open(&path).unwrap().write_all(b"{\n").unwrap();
        let error = History::read(&path).unwrap_err().to_string();
        assert!(error.contains("history:2: "), "{error}");
    }
}
