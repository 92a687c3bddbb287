//! The facts about a run that an in-progress record keeps in one field, and their stored form.

use core::fmt::NumBuffer;
use std::fmt;
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue};

/// What an [`Attempt`](super::Attempt) knows about its latest run: its number, its timeout, a hash
/// of its input, the delay of a rerun, and whether and why it has ended.
///
/// A [store](super::RecordStore) keeps the bytes of [`encode`](Self::encode), and restores the
/// value with [`decode`](Self::decode). The stores of this crate put the bytes where a completed
/// record has its trailers.
///
/// ```
/// use tower_redlock::records::{Attempt, Fingerprint, RunInfo};
///
/// let stored = b"run: 2\r\ntimeout: 300\r\nend: error\r\n";
/// let attempt = Attempt::new(Fingerprint::from_bytes([0; 32]), 1_800_000_000, u64::MAX);
/// let attempt = attempt.with_run_info(RunInfo::decode(stored));
/// assert_eq!(attempt.run_info.encode(), stored);
/// ```
///
/// # Stored format
///
/// Each known fact is one ASCII line `name: value\r\n`. A reader skips other lines.
///
/// | name | value | without it |
/// |---|---|---|
/// | `run` | the number of the latest run, from 1 | the latest run counts as the first |
/// | `timeout` | the timeout of a run of `Once`, in seconds, rounded up | a call assumes its own timeout, and `redlock records settle` assumes none |
/// | `delay` | the delay of `rerun_after`, in seconds, rounded up | the record is overdue after 15 minutes |
/// | `input` | the [hash of the input](crate::once::Input#stored-format) of a call, in 32 hexadecimal digits | every input matches |
/// | `end` | why the run has ended: `error`, `timeout`, `lost`, `panic`, `dropped`, `crash` or `unknown`. `Attempt::latest_at` is then the end of the run. | the delay of an HTTP request starts again |
///
/// Version 0.5.0 ignores these lines, and erases them when it writes the in-progress record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RunInfo {
    pub(crate) number: Option<u32>,
    pub(crate) timeout_seconds: Option<u64>,
    pub(crate) input: Option<InputHash>,
    pub(crate) delay_seconds: Option<u64>,
    pub(crate) end: Option<EndReason>,
}

impl RunInfo {
    /// Returns the bytes to store. They are ASCII, and empty if no fact is known.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut lines = Vec::with_capacity(64);
        let mut add = |name: &str, value: &[u8]| {
            for part in [name.as_bytes(), b": ", value, b"\r\n"] {
                lines.extend_from_slice(part);
            }
        };
        let numbers = [
            ("run", self.number.map(u64::from)),
            ("timeout", self.timeout_seconds),
            ("delay", self.delay_seconds),
        ];
        for (name, number) in numbers {
            if let Some(number) = number {
                add(name, number.format_into(&mut NumBuffer::new()).as_bytes());
            }
        }
        if let Some(input) = &self.input {
            add(INPUT_TRAILER.as_str(), &input.digits);
        }
        if let Some(end) = self.end {
            add("end", end.as_str().as_bytes());
        }
        lines
    }

    /// Reads the bytes of [`encode`](Self::encode). A line that is unknown or damaged is skipped,
    /// because it must not make its in-progress record unreadable.
    #[must_use]
    pub fn decode(stored: &[u8]) -> Self {
        let mut info = Self::default();
        for line in String::from_utf8_lossy(stored).lines() {
            match line.split_once(": ") {
                Some(("run", value)) => info.number = value.parse().ok(),
                Some(("timeout", value)) => info.timeout_seconds = value.parse().ok(),
                Some(("delay", value)) => info.delay_seconds = value.parse().ok(),
                Some(("input", value)) => info.input = InputHash::parse(value.as_bytes()),
                Some(("end", value)) => info.end = Some(EndReason::parse(value)),
                _ => {}
            }
        }
        info
    }

    /// Returns the stored delay of `rerun_after`, or zero.
    pub(crate) fn delay(&self) -> Duration {
        Duration::from_secs(self.delay_seconds.unwrap_or(0))
    }

    /// Returns the number of the run that follows this one.
    pub(crate) fn next_number(&self) -> u32 {
        self.number.unwrap_or(1).saturating_add(1)
    }
}

/// Returns a duration in whole seconds, rounded up.
pub(crate) fn whole_seconds(duration: Duration) -> u64 {
    duration.as_secs().saturating_add(u64::from(duration.subsec_nanos() > 0))
}

/// The name under which an [`InputHash`] is stored, also in the trailers of a completed record.
const INPUT_TRAILER: HeaderName = HeaderName::from_static("input");

/// The first 128 bits of the hash of a call's input.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct InputHash {
    /// Lowercase hexadecimal digits.
    digits: [u8; 32],
}

impl InputHash {
    pub(crate) fn new(hash: &[u8; 32]) -> Self {
        let mut digits = [0; 32];
        let _fits = base16ct::lower::encode(&hash[..16], &mut digits);
        Self { digits }
    }

    fn parse(digits: &[u8]) -> Option<Self> {
        let digits: [u8; 32] = digits.try_into().ok()?;
        digits.iter().all(u8::is_ascii_hexdigit).then_some(Self { digits })
    }

    /// Reads the hash from the trailers of a completed record.
    pub(crate) fn from_trailers(trailers: &HeaderMap) -> Option<Self> {
        Self::parse(trailers.get(INPUT_TRAILER)?.as_bytes())
    }

    pub(crate) fn add_to_trailers(&self, trailers: &mut HeaderMap) {
        if let Ok(value) = HeaderValue::from_bytes(&self.digits) {
            trailers.insert(INPUT_TRAILER, value);
        }
    }
}

/// Leaves out the digits, because a short input such as an amount can be guessed from them.
impl fmt::Debug for InputHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InputHash").finish_non_exhaustive()
    }
}

/// Why a run has ended without a result. It is stored as a fixed word, because the text of an error
/// may be confidential.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EndReason {
    Error,
    Timeout,
    LostLock,
    Panic,
    Dropped,
    /// The run of a call did not store its own end, so a later holder of its lock has stored one.
    Crash,
    /// The run belongs to an HTTP request, which never stores its own end. A word of a later
    /// version is read as this variant too.
    Unknown,
}

impl EndReason {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Timeout => "timeout",
            Self::LostLock => "lost",
            Self::Panic => "panic",
            Self::Dropped => "dropped",
            Self::Crash => "crash",
            Self::Unknown => "unknown",
        }
    }

    fn parse(word: &str) -> Self {
        use EndReason::{Crash, Dropped, Error, LostLock, Panic, Timeout};
        let mut known = [Error, Timeout, LostLock, Panic, Dropped, Crash].into_iter();
        known.find(|reason| reason.as_str() == word).unwrap_or(Self::Unknown)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_fact_is_stored_as_one_line_and_is_read_back() {
        let info = RunInfo {
            number: Some(2),
            timeout_seconds: Some(300),
            input: Some(InputHash::new(&[0xab; 32])),
            delay_seconds: Some(4200),
            end: Some(EndReason::LostLock),
        };

        let stored = String::from_utf8(info.encode()).unwrap();

        let input = "ab".repeat(16);
        let lines =
            format!("run: 2\r\ntimeout: 300\r\ndelay: 4200\r\ninput: {input}\r\nend: lost\r\n");
        assert_eq!(stored, lines);
        assert_eq!(RunInfo::decode(stored.as_bytes()), info);
        assert_eq!(RunInfo::default().encode(), b"");
    }

    #[test]
    fn damaged_and_unknown_lines_are_skipped() {
        let info = RunInfo::decode(
            b"run: x\r\n\xff\r\nlater: 1\r\ninput: 12\r\ntimeout: 7\r\nend: new\r\n",
        );

        assert_eq!(info.encode(), b"timeout: 7\r\nend: unknown\r\n");
    }

    /// Redis stores a hash compactly only while each of its values has at most 64 bytes.
    #[test]
    fn the_facts_of_a_first_run_with_the_default_timeout_have_at_most_64_bytes() {
        let input = Some(InputHash::new(&[0; 32]));
        let info =
            RunInfo { number: Some(1), timeout_seconds: Some(300), input, ..RunInfo::default() };

        assert!(info.encode().len() <= 64);
    }
}
