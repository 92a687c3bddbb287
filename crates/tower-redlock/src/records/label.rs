//! The text that tells an operator which work an in-progress record belongs to.

use std::fmt::{self, Write};

/// The maximum length of a label in bytes.
const MAX_LEN: usize = 127;

/// Replaces the end of a text that is too long.
const ELLIPSIS: &str = "…";

/// A label is stored as the header line `redlock-label: TEXT\r\n`, in the field in which a
/// completed record stores its response headers.
const LINE_START: &[u8] = b"redlock-label: ";
const LINE_END: &[u8] = b"\r\n";

/// A short text that says which work an [`Attempt`](super::Attempt) belongs to, such as
/// `POST /orders/{id}/payments`. `redlock records list` prints it beside the id, which is only a
/// hash.
///
/// A label has at most 127 bytes and no control characters. It only informs an operator, and the
/// library bases no decision on it. A label may be empty, for example if the `Attempt` was written
/// by a process with version 0.4.0, which stores no labels.
///
/// ```
/// use tower_redlock::records::Label;
///
/// assert_eq!(Label::new("invoices 42").as_str(), "invoices 42");
/// assert_eq!(Label::new("two\nlines").as_str(), r"two\nlines");
/// assert!(Label::new("x".repeat(500)).as_str().ends_with('…'));
/// ```
#[derive(Clone, Copy)]
pub struct Label {
    len: u8,
    bytes: [u8; MAX_LEN],
}

impl Label {
    /// Creates a label. Control characters are escaped. A text of more than 127 bytes is truncated,
    /// and ends with `…`.
    #[must_use]
    pub fn new(text: impl fmt::Display) -> Self {
        let mut label = Self::default();
        if write!(Escaping(&mut label), "{text}").is_err() {
            let end = label.as_str().floor_char_boundary(MAX_LEN - ELLIPSIS.len());
            label.len = end as u8;
            let _fits = label.push(ELLIPSIS);
        }
        label
    }

    /// Returns the text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        str::from_utf8(self.as_bytes()).unwrap_or_default()
    }

    fn as_bytes(&self) -> &[u8] {
        &self.bytes[..usize::from(self.len)]
    }

    /// Appends as much of `text` as fits, and fails if that is not all of it.
    fn push(&mut self, text: &str) -> fmt::Result {
        let start = usize::from(self.len);
        let fitting = text.floor_char_boundary(MAX_LEN - start);
        let end = start + fitting;
        self.bytes[start..end].copy_from_slice(&text.as_bytes()[..fitting]);
        self.len = end as u8;
        if fitting == text.len() { Ok(()) } else { Err(fmt::Error) }
    }

    /// Returns the stored form, which is empty for an empty label.
    pub(super) fn encode(&self) -> Vec<u8> {
        if self.len == 0 { Vec::new() } else { [LINE_START, self.as_bytes(), LINE_END].concat() }
    }

    /// Parses the stored form. Bytes in any other form give an empty label instead of an error,
    /// because a damaged label must not make its in-progress record unreadable.
    pub(super) fn decode(stored: &[u8]) -> Self {
        let text = stored.strip_prefix(LINE_START).and_then(|line| line.strip_suffix(LINE_END));
        Self::new(String::from_utf8_lossy(text.unwrap_or_default()))
    }
}

/// Appends to a label, and escapes control characters.
struct Escaping<'l>(&'l mut Label);

impl Write for Escaping<'_> {
    fn write_str(&mut self, mut text: &str) -> fmt::Result {
        while let Some((at, control)) = text.char_indices().find(|(_, one)| one.is_control()) {
            self.0.push(&text[..at])?;
            self.0.push(&control.escape_debug().to_string())?;
            text = &text[at + control.len_utf8()..];
        }
        self.0.push(text)
    }
}

/// The empty label.
impl Default for Label {
    fn default() -> Self {
        Self { len: 0, bytes: [0; MAX_LEN] }
    }
}

impl PartialEq for Label {
    fn eq(&self, other: &Self) -> bool {
        self.as_bytes() == other.as_bytes()
    }
}

impl Eq for Label {}

impl fmt::Display for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl fmt::Debug for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_label_is_truncated_between_two_characters() {
        let longest = "x".repeat(MAX_LEN);

        assert_eq!(Label::new(&longest).as_str(), longest);
        assert_eq!(Label::new(format!("{longest}x")).as_str(), format!("{}…", "x".repeat(124)));
        assert_eq!(Label::new("€".repeat(43)).as_str(), format!("{}…", "€".repeat(41)));
    }

    #[test]
    fn a_stored_label_is_one_line_and_is_read_back_unchanged() {
        let long = "\n€".repeat(99);
        for text in ["", "invoices 42", " Zoë ", "a\r\nstatus: 200", "\0\u{1b}[2J\u{9b}", &long] {
            let label = Label::new(text);

            let stored = label.encode();

            assert!(!label.as_str().contains(char::is_control), "{label:?}");
            assert_eq!(Label::decode(&stored), label);
        }
        assert_eq!(Label::new("invoices 42").encode(), b"redlock-label: invoices 42\r\n");
    }

    #[test]
    fn a_damaged_label_is_read_as_far_as_possible() {
        let decode = |stored: &[u8]| Label::decode(stored).to_string();

        assert_eq!(decode(b"location: /\r\n"), "");
        assert_eq!(decode(b"redlock-label: no line end"), "");
        assert_eq!(decode(b"redlock-label: a\xffb\r\n"), "a\u{fffd}b");
        assert_eq!(decode(b"redlock-label: a\r\nb: c\r\n"), r"a\r\nb: c");
    }
}
