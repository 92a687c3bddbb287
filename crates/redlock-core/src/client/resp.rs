//! Encodes requests and parses replies in the Redis protocol (RESP2 and RESP3).
//!
//! No argument and no reply needs an allocation. Requests are written into one buffer. A [`Scan`]
//! finds the end of a reply and limits its length. The reply is then read as [`Frame`]s that borrow
//! from the buffer.

use core::fmt::NumBuffer;
use std::fmt;

/// The maximum length of a reply in bytes. It is generous, because another program may have stored
/// a long value under the key of a lock.
pub(crate) const MAX_REPLY: usize = 16 << 20;

/// The maximum length of a reply after `allow_long_replies`. Redis stores strings of up to 512 MiB.
const MAX_LONG_REPLY: usize = 1 << 30;

/// The maximum length in bytes of one line of a reply: a header, a status or an error.
const MAX_LINE: usize = 64 << 10;

/// Requests that are not sent yet.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    bytes: Vec<u8>,
    sent: usize,
    /// The number of requests that were written to this buffer since it was created.
    written: u64,
}

impl Requests {
    /// Begins a request with this number of arguments. The name of the command counts as one.
    pub(crate) fn command(&mut self, arguments: usize) -> Arguments<'_> {
        self.header(b'*', arguments);
        self.written += 1;
        Arguments { requests: self, left: arguments }
    }

    /// The number of requests that were written so far. This number is also the position of the
    /// next request, because positions count from zero.
    pub(crate) fn written(&self) -> u64 {
        self.written
    }

    pub(crate) fn unsent(&self) -> &[u8] {
        &self.bytes[self.sent..]
    }

    /// Marks the next `sent` bytes as sent, and drops the sent bytes once they fill half of the
    /// buffer.
    ///
    /// A busy connection may always have unsent bytes, so the buffer would grow forever if it were
    /// only cleared when everything is sent. Dropping bytes moves the unsent rest to the front.
    /// Waiting for half of the buffer ensures that this never moves more bytes than were sent.
    pub(crate) fn advance(&mut self, sent: usize) {
        self.sent += sent;
        if self.sent >= self.bytes.len() {
            self.bytes.clear();
            self.sent = 0;
        } else if self.sent >= self.unsent().len() {
            self.bytes.drain(..self.sent);
            self.sent = 0;
        }
    }

    #[inline(always)]
    fn header(&mut self, kind: u8, number: usize) {
        let digit = |number: usize| b'0' + (number % 10) as u8;
        match number {
            // Numbers of one or two digits have fast paths that append the whole header in one
            // call. Most lengths are that small, and the commands for one lock need up to twenty
            // headers.
            0..10 => self.bytes.extend_from_slice(&[kind, digit(number), b'\r', b'\n']),
            10..100 => {
                let line = [kind, digit(number / 10), digit(number), b'\r', b'\n'];
                self.bytes.extend_from_slice(&line);
            }
            _ => {
                self.bytes.push(kind);
                self.bytes.extend_from_slice(number.format_into(&mut NumBuffer::new()).as_bytes());
                self.bytes.extend_from_slice(b"\r\n");
            }
        }
    }
}

/// The arguments of a request that is being written.
#[must_use = "a request without its arguments is no request"]
pub(crate) struct Arguments<'r> {
    requests: &'r mut Requests,
    left: usize,
}

impl Arguments<'_> {
    #[inline(always)]
    pub(crate) fn arg(&mut self, argument: impl AsRef<[u8]>) -> &mut Self {
        let argument = argument.as_ref();
        debug_assert!(self.left > 0, "more arguments than were announced");
        self.left = self.left.saturating_sub(1);
        self.requests.header(b'$', argument.len());
        self.requests.bytes.extend_from_slice(argument);
        self.requests.bytes.extend_from_slice(b"\r\n");
        self
    }

    /// Adds `count` constant arguments. `encoded` holds them already encoded in the Redis protocol.
    #[inline(always)]
    pub(crate) fn fixed(&mut self, count: usize, encoded: &'static str) -> &mut Self {
        debug_assert_eq!(encoded.matches('$').count(), count, "{encoded:?}");
        self.left = self.left.saturating_sub(count);
        self.requests.bytes.extend_from_slice(encoded.as_bytes());
        self
    }

    /// Adds one argument that consists of these parts.
    #[inline(always)]
    pub(crate) fn joined<const N: usize>(&mut self, parts: [&[u8]; N]) -> &mut Self {
        self.left = self.left.saturating_sub(1);
        self.requests.header(b'$', parts.iter().map(|part| part.len()).sum());
        for part in parts {
            self.requests.bytes.extend_from_slice(part);
        }
        self.requests.bytes.extend_from_slice(b"\r\n");
        self
    }

    pub(crate) fn number(&mut self, number: u64) -> &mut Self {
        self.arg(number.format_into(&mut NumBuffer::new()))
    }
}

impl Drop for Arguments<'_> {
    fn drop(&mut self) {
        debug_assert!(self.left == 0, "fewer arguments than were announced");
    }
}

/// The reason why received bytes can't be read as a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Malformed {
    NotTheProtocol,
    TooLong,
}

impl fmt::Display for Malformed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotTheProtocol => f.write_str("its answer is not the Redis protocol"),
            Self::TooLong => write!(f, "its answer is longer than {} MiB", MAX_REPLY >> 20),
        }
    }
}

/// A search for the end of a reply, which continues when more bytes arrive.
#[derive(Debug)]
pub(crate) struct Scan {
    at: usize,
    /// The number of frames that still have to arrive before the reply is complete.
    missing: usize,
    /// The maximum length of a reply in bytes.
    limit: usize,
}

impl Default for Scan {
    fn default() -> Self {
        Self { at: 0, missing: 1, limit: MAX_REPLY }
    }
}

impl Scan {
    /// Raises the size limit of replies, so that the longest string that Redis can store fits.
    pub(crate) fn allow_long_replies(&mut self) {
        self.limit = MAX_LONG_REPLY;
    }

    /// Begins the search for the end of the next reply.
    pub(crate) fn restart(&mut self) {
        self.at = 0;
        self.missing = 1;
    }

    /// Returns the length of the first reply in `bytes`, or `None` if that reply is incomplete. The
    /// next call must pass the same bytes, followed by those that have arrived since.
    pub(crate) fn end(&mut self, bytes: &[u8]) -> Result<Option<usize>, Malformed> {
        if self.at == 0
            && self.missing == 1
            && let Some((_, rest)) = short(bytes)
        {
            return Ok(Some(bytes.len() - rest.len()));
        }
        while self.missing > 0 {
            let Some(header) = Header::read(bytes.get(self.at..).unwrap_or_default())? else {
                return if bytes.len() > self.limit { Err(Malformed::TooLong) } else { Ok(None) };
            };
            let end = self.at.saturating_add(header.len).saturating_add(header.body());
            let more = header.elements();
            if end > self.limit || more.saturating_add(self.missing) > MAX_REPLY {
                return Err(Malformed::TooLong);
            }
            if end > bytes.len() {
                return Ok(None);
            }
            if header.body() > 0 && bytes.get(end - 2..end) != Some(b"\r\n") {
                return Err(Malformed::NotTheProtocol);
            }
            self.at = end;
            self.missing = self.missing - 1 + more;
        }
        Ok(Some(self.at))
    }
}

/// The first line of a frame.
struct Header<'b> {
    kind: u8,
    text: &'b [u8],
    /// The length of the line in bytes, including the closing CR and LF.
    len: usize,
    number: i64,
}

impl<'b> Header<'b> {
    /// Parses the header at the start of `bytes`. Returns `None` if its line is incomplete.
    fn read(bytes: &'b [u8]) -> Result<Option<Self>, Malformed> {
        let Some((&kind, rest)) = bytes.split_first() else { return Ok(None) };
        let (b'+' | b'-' | b':' | b'$' | b'*' | b'_' | b'#' | b',' | b'(' | b'!' | b'=' | b'%'
        | b'~' | b'>') = kind
        else {
            return Err(Malformed::NotTheProtocol);
        };
        let line = rest.get(..MAX_LINE).unwrap_or(rest);
        let Some(end) = line.iter().position(|byte| *byte == b'\r') else {
            return if rest.len() < MAX_LINE { Ok(None) } else { Err(Malformed::TooLong) };
        };
        match rest.get(end + 1) {
            None => return Ok(None),
            Some(b'\n') => {}
            Some(_) => return Err(Malformed::NotTheProtocol),
        }
        let text = &rest[..end];
        let number = match kind {
            b':' | b'$' | b'*' | b'!' | b'=' | b'%' | b'~' | b'>' => {
                number(text).ok_or(Malformed::NotTheProtocol)?
            }
            _ => 0,
        };
        if number < -1 && kind != b':' {
            return Err(Malformed::NotTheProtocol);
        }
        Ok(Some(Self { kind, text, len: end + 3, number }))
    }

    /// The length of the string that follows the header line, including the closing CR and LF. It
    /// is zero for frames without such a string.
    fn body(&self) -> usize {
        match (self.kind, usize::try_from(self.number)) {
            (b'$' | b'!' | b'=', Ok(len)) => len.saturating_add(2),
            _ => 0,
        }
    }

    /// The number of frames nested directly in this frame. Each pair of a map counts as two.
    fn elements(&self) -> usize {
        match (self.kind, usize::try_from(self.number)) {
            (b'*' | b'~' | b'>', Ok(count)) => count,
            (b'%', Ok(pairs)) => pairs.saturating_mul(2),
            _ => 0,
        }
    }
}

fn number(text: &[u8]) -> Option<i64> {
    let digit = |byte: u8| i64::from(byte - b'0');
    match *text {
        // Most lengths have one or two digits, and a stored record has twenty lengths.
        [ones @ b'0'..=b'9'] => Some(digit(ones)),
        [tens @ b'0'..=b'9', ones @ b'0'..=b'9'] => Some(10 * digit(tens) + digit(ones)),
        _ => str::from_utf8(text).ok()?.parse().ok(),
    }
}

/// A whole reply, or one element of a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Frame<'b> {
    Simple(&'b [u8]),
    Error(&'b [u8]),
    Integer(i64),
    /// The digits of a number with a fraction.
    Double(&'b [u8]),
    Bulk(&'b [u8]),
    Nil,
    /// An array or a set.
    Array(Elements<'b>),
    Map(Elements<'b>),
    /// A message that the server sends without a request, such as a notification.
    Push(Elements<'b>),
    /// A kind of frame that no command of this library returns.
    Other,
}

impl<'b> Frame<'b> {
    /// Removes the first frame from `bytes`, and returns it. A [`Scan`] must have shown that the
    /// frame is complete.
    pub(crate) fn take(bytes: &mut &'b [u8]) -> Self {
        if let Some((frame, rest)) = short(bytes) {
            *bytes = rest;
            return frame;
        }
        let Ok(Some(header)) = Header::read(bytes) else {
            *bytes = &[];
            return Self::Other;
        };
        let rest = bytes.get(header.len..).unwrap_or_default();
        let body = rest.get(..header.body().saturating_sub(2)).unwrap_or_default();
        let after = rest.get(header.body()..).unwrap_or_default();
        let elements = Elements { count: header.elements(), bytes: after };
        *bytes = after;
        let aggregate = |frame: Self, bytes: &mut &'b [u8]| {
            elements.skip_all(bytes);
            frame
        };
        match header.kind {
            b'$' | b'*' | b'=' if header.number < 0 => Self::Nil,
            b'+' => Self::Simple(header.text),
            b'-' => Self::Error(header.text),
            b'!' => Self::Error(body),
            b':' => Self::Integer(header.number),
            b',' => Self::Double(header.text),
            b'$' => Self::Bulk(body),
            // A verbatim string begins with its format, such as `txt:`.
            b'=' => Self::Bulk(body.get(4..).unwrap_or_default()),
            b'_' => Self::Nil,
            b'*' | b'~' => aggregate(Self::Array(elements), bytes),
            b'%' => aggregate(Self::Map(elements), bytes),
            b'>' => aggregate(Self::Push(elements), bytes),
            _ => Self::Other,
        }
    }

    /// The name of the frame's type, for use in error messages.
    pub(crate) const fn kind(&self) -> &'static str {
        match self {
            Self::Simple(_) => "simple string",
            Self::Error(_) => "error",
            Self::Integer(_) => "integer",
            Self::Double(_) => "double",
            Self::Bulk(_) => "bulk string",
            Self::Nil => "nil",
            Self::Array(_) => "array",
            Self::Map(_) => "map",
            Self::Push(_) => "push",
            Self::Other => "of an unknown type",
        }
    }
}

/// The fast path for the usual replies to a lock and a release: `+OK` and one-digit integers.
/// Returns the frame and the remaining bytes, or `None` for any other reply.
#[inline]
fn short(bytes: &[u8]) -> Option<(Frame<'_>, &[u8])> {
    match bytes {
        [b':', digit @ b'0'..=b'9', b'\r', b'\n', rest @ ..] => {
            Some((Frame::Integer(i64::from(digit - b'0')), rest))
        }
        [b'+', b'O', b'K', b'\r', b'\n', rest @ ..] => Some((Frame::Simple(b"OK"), rest)),
        _ => None,
    }
}

/// The frames of an array, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Elements<'b> {
    count: usize,
    bytes: &'b [u8],
}

impl<'b> Elements<'b> {
    fn skip_all(self, bytes: &mut &'b [u8]) {
        let mut scan = Scan { at: 0, missing: self.count, limit: MAX_LONG_REPLY };
        let end = scan.end(self.bytes).ok().flatten().unwrap_or(self.bytes.len());
        *bytes = self.bytes.get(end..).unwrap_or_default();
    }

    /// Returns the frames as an array, or `None` unless there are exactly `N`.
    pub(crate) fn exactly<const N: usize>(mut self) -> Option<[Frame<'b>; N]> {
        if self.count != N {
            return None;
        }
        let mut frames = [Frame::Nil; N];
        for frame in &mut frames {
            *frame = self.next()?;
        }
        Some(frames)
    }
}

impl<'b> Iterator for Elements<'b> {
    type Item = Frame<'b>;

    fn next(&mut self) -> Option<Frame<'b>> {
        self.count = self.count.checked_sub(1)?;
        Some(Frame::take(&mut self.bytes))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.count, Some(self.count))
    }
}

impl ExactSizeIterator for Elements<'_> {}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn frame(resp: &[u8]) -> Frame<'_> {
        assert_eq!(Scan::default().end(resp), Ok(Some(resp.len())), "{resp:?}");
        Frame::take(&mut &*resp)
    }

    fn refusal(resp: &[u8]) -> Option<Malformed> {
        Scan::default().end(resp).err()
    }

    #[test]
    fn a_buffer_that_never_catches_up_drops_the_bytes_that_it_has_sent() {
        for backlog in [1, 100, 5_000] {
            let mut requests = Requests::default();
            let mut expected = Vec::new();
            let mut received = Vec::new();

            for number in 0..10_000 {
                let argument = format!("{number:08}");
                requests.command(1).arg(&argument);
                expected.extend(format!("*1\r\n$8\r\n{argument}\r\n").bytes());
                let part = requests.unsent().len().saturating_sub(backlog);
                received.extend_from_slice(&requests.unsent()[..part]);
                requests.advance(part);
            }

            let kept = requests.bytes.len();
            assert!(kept <= 2 * backlog, "{kept} bytes are kept for a backlog of {backlog}");
            received.extend_from_slice(requests.unsent());
            assert_eq!(received, expected);
        }
    }

    #[test]
    fn each_kind_of_reply_is_read() {
        assert_eq!(frame(b"+OK\r\n"), Frame::Simple(b"OK"));
        assert_eq!(frame(b"-ERR no\r\n"), Frame::Error(b"ERR no"));
        assert_eq!(frame(b"!6\r\nERR no\r\n"), Frame::Error(b"ERR no"));
        assert_eq!(frame(b":-7\r\n"), Frame::Integer(-7));
        assert_eq!(frame(b":-9223372036854775808\r\n"), Frame::Integer(i64::MIN));
        assert_eq!(frame(b"$4\r\na\r\nb\r\n"), Frame::Bulk(b"a\r\nb"));
        assert_eq!(frame(b"$0\r\n\r\n"), Frame::Bulk(b""));
        assert_eq!(frame(b"=6\r\ntxt:hi\r\n"), Frame::Bulk(b"hi"));
        for nil in [&b"$-1\r\n"[..], b"*-1\r\n", b"_\r\n"] {
            assert_eq!(frame(nil), Frame::Nil);
        }
        assert_eq!(frame(b",1.5\r\n"), Frame::Double(b"1.5"));
        for other in [&b"#t\r\n"[..], b"(12345678901234567890\r\n"] {
            assert_eq!(frame(other), Frame::Other);
        }
    }

    #[test]
    fn nested_arrays_are_read_in_order() {
        let Frame::Array(elements) = frame(b"*3\r\n*2\r\n$1\r\na\r\n:1\r\n%1\r\n+k\r\n_\r\n:2\r\n")
        else {
            panic!("no array")
        };
        let [Frame::Array(first), Frame::Map(second), last] = elements.exactly().unwrap() else {
            panic!("{elements:?}")
        };

        assert_eq!(first.exactly(), Some([Frame::Bulk(b"a"), Frame::Integer(1)]));
        assert_eq!(second.exactly(), Some([Frame::Simple(b"k"), Frame::Nil]));
        assert_eq!(last, Frame::Integer(2));
        assert_eq!(elements.exactly::<2>(), None);
    }

    #[test]
    fn malformed_and_oversized_replies_are_refused() {
        for malformed in [
            &b"HTTP/1.1 400\r\n"[..],
            b"$x\r\n",
            b"$-2\r\n",
            b":\r\n",
            b":1 2\r\n",
            b":99999999999999999999\r\n",
            b"+OK\rX",
            b"$2\r\nabcd",
            b"|1\r\n",
            b"$?\r\n",
        ] {
            assert_eq!(refusal(malformed), Some(Malformed::NotTheProtocol), "{malformed:?}");
        }
        for long in [&b"$99999999\r\n"[..], b"*99999999\r\n", b"%9223372036854775807\r\n"] {
            assert_eq!(refusal(long), Some(Malformed::TooLong), "{long:?}");
        }
        assert_eq!(refusal(&[b'+'; MAX_LINE + 2]), Some(Malformed::TooLong));
        assert_eq!(refusal(&b"*1\r\n".repeat(MAX_REPLY / 4 + 1)), Some(Malformed::TooLong));
    }

    #[test]
    fn a_scan_continues_where_it_stopped() {
        let resp = b"*2\r\n$3\r\nabc\r\n*1\r\n:12\r\n+next\r\n";
        let whole = resp.len() - 7;
        let mut scan = Scan::default();
        for len in 0..whole {
            assert_eq!(scan.end(&resp[..len]), Ok(None));
        }
        assert_eq!(scan.end(resp), Ok(Some(whole)));
    }

    #[test]
    fn requests_are_arrays_of_bulk_strings() {
        let mut requests = Requests::default();
        requests.command(2).arg("GET").arg(b"k");
        requests.command(2).arg("PX").number(1_000);
        assert_eq!(
            requests.unsent(),
            b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n*2\r\n$2\r\nPX\r\n$4\r\n1000\r\n"
        );

        requests.advance(4);
        assert!(requests.unsent().starts_with(b"$3\r\nGET"));

        requests.advance(requests.unsent().len());
        assert!(requests.unsent().is_empty());
    }

    proptest! {
        #[test]
        fn scanning_and_reading_any_bytes_does_not_panic(bytes: Vec<u8>, cut in 0_usize..64) {
            let mut scan = Scan::default();
            let _first = scan.end(&bytes[..cut.min(bytes.len())]);
            let whole = Scan::default().end(&bytes);
            if let Ok(Some(end)) = whole {
                let mut rest = &bytes[..end];
                let frame = Frame::take(&mut rest);
                prop_assert!(rest.is_empty(), "{frame:?}");
            }
            let _garbage = Frame::take(&mut &*bytes);
        }
    }
}
