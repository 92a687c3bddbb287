//! The value that servers keep under a locked key.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use base16ct::lower;

use crate::random::token_bytes;

/// The longest label, in bytes.
pub(crate) const MAX_LABEL_LEN: usize = 64;

/// The *slot marks*: hex digits near the end of a token that tell which slot of a semaphore or of a
/// read-write lock the token locks. The first string of each pair is the mark in the token. The
/// second is the letter that precedes the slot's number in the slot's key. So a token for the
/// permit `KEY#3` ends in `ff0003`, and a token for the reader slot `KEY#r3` ends in `ff1003`.
const SLOT_MARKS: [(&str, &str); 2] = [("ff0", ""), ("ff1", "r")];

/// The *writer mark*: the last six hex digits of the token with which a writer holds the writer
/// key, the extra Redis key that the writers of a read-write lock take.
const WRITER_MARK: &str = "ff2000";

/// The *alias mark*: the first five hex digits of the token of a lock whose key has an alias (a
/// second Redis key of the same lock).
const ALIAS_MARK: &str = "ff3a5";

/// The token of a lock, which is the value of its key on the servers. It is cheap to clone.
///
/// A token consists of the label of the holder, a colon, and 128 random bits in hexadecimal. Every
/// attempt to acquire a lock gets a new token.
///
/// Any process that has the token can extend and release the lock, which is how a lock is handed
/// off to another process. The token is thus a secret, and `Debug` shows only its label.
///
/// In some tokens, a few of the 128 bits are not random. In a semaphore or a read-write lock, 24
/// bits identify the holder's slot, or mark the holder as a writer. If the key has an
/// [alias](super::locks::IntoKey#aliases), 20 bits record that fact.
///
/// ```
/// use redlock_core::locks::Token;
///
/// let token: Token = "web-1/4711:00112233445566778899aabbccddeeff".parse()?;
/// assert_eq!(token.label(), "web-1/4711");
/// assert_eq!(format!("{token:?}"), "Token(\"web-1/4711:…\")");
/// # Ok::<(), redlock_core::locks::InvalidToken>(())
/// ```
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Token(Arc<str>);

impl Token {
    const MAX_LEN: usize = 128;

    /// Creates a new random token. `label` must satisfy [`is_label`].
    pub(crate) fn generate(label: &str) -> Result<Self, getrandom::Error> {
        let random = token_bytes()?;
        // The text is built on the stack, so that the token itself is the only allocation.
        let mut text = [b':'; MAX_LABEL_LEN + 33];
        let (before, digits) = text.split_at_mut(label.len().min(MAX_LABEL_LEN) + 1);
        before.iter_mut().zip(label.bytes()).for_each(|(to, byte)| *to = byte);
        let len = before.len() + lower::encode(&random, digits).map_or(0, <[u8]>::len);
        Ok(Self(str::from_utf8(&text[..len]).unwrap_or_default().into()))
    }

    /// If `key` is a slot of a semaphore or of a read-write lock, such as `KEY#3` or `KEY#r3`,
    /// encodes the slot in the token's last six digits, so that `unlock` and `adopt` can find it.
    /// The token keeps the form `label:<32 hex digits>`, because this and other processes can read
    /// the holder's label only from a value of that form (see [`label_of`]).
    pub(crate) fn with_slot_mark(self, key: &[u8]) -> Self {
        let is_digit = |byte: &&u8| byte.is_ascii_digit();
        let (rest, number) =
            key.split_at(key.len() - key.iter().rev().take_while(is_digit).count());
        let mark = SLOT_MARKS.iter().find(|(_, name)| {
            rest.strip_suffix(name.as_bytes()).is_some_and(|rest| rest.ends_with(b"#"))
        });
        let (Some((mark, _)), 1..=3) = (mark, number.len()) else { return self };
        self.ending_in(format_args!("{mark}{:0>3}", String::from_utf8_lossy(number)))
    }

    /// Marks the token as the token of a writer. While readers see the writer mark under the writer
    /// key, they take no free slots, so that the writer gets all slots.
    pub(crate) fn with_writer_mark(self) -> Self {
        self.ending_in(WRITER_MARK)
    }

    /// Marks the token as one that is stored under both a key and its alias. A token without the
    /// alias mark is stored under only one of the two keys. So if one of the keys lacks a token
    /// that another process has handed off, the mark tells whether that key was lost or never set.
    pub(crate) fn with_alias_mark(self) -> Self {
        let label = self.label();
        let kept = self.0.get(label.len() + 1 + ALIAS_MARK.len()..).unwrap_or_default();
        Self(format!("{label}:{ALIAS_MARK}{kept}").into())
    }

    /// True if the token has the alias mark. One random token in a million has it by chance.
    pub(crate) fn has_alias_mark(&self) -> bool {
        self.0.split_once(':').is_some_and(|(_, digits)| digits.starts_with(ALIAS_MARK))
    }

    fn ending_in(self, six_digits: impl fmt::Display) -> Self {
        let kept = self.0.get(..self.0.len().saturating_sub(6)).unwrap_or_default();
        Self(format!("{kept}{six_digits}").into())
    }

    /// Returns the slot that the token names, such as `3` or `r3`. The result is only a hint,
    /// because a random token can end in a slot mark by chance.
    pub(crate) fn slot(&self) -> Option<String> {
        let (rest, number) = self.0.split_at_checked(self.0.len().checked_sub(3)?)?;
        let (_, name) = SLOT_MARKS.iter().find(|(mark, _)| rest.ends_with(mark))?;
        Some(format!("{name}{}", number.parse::<u16>().ok()?))
    }

    /// A placeholder for commands that need no token, such as reads.
    pub(crate) fn none() -> Self {
        Self("none".into())
    }

    /// Returns the whole token, as the servers keep it. It is a secret.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the label of the holder. Empty if another library made the token.
    #[must_use]
    pub fn label(&self) -> &str {
        label_of(self.0.as_bytes()).unwrap_or_default()
    }
}

/// Returns the holder's label from the value of a key, if that value is a token of this library.
/// Any other value may be a secret of another program, and must not be shown.
pub(crate) fn label_of(raw: &[u8]) -> Option<&str> {
    let (label, random) = std::str::from_utf8(raw).ok()?.rsplit_once(':')?;
    let is_random = random.len() == 32
        && random.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
    (is_random && is_label(label)).then_some(label)
}

/// True if the value of a key has the [writer mark](Token::with_writer_mark). The result is only a
/// hint, because a random token can end in that mark by chance.
pub(crate) fn has_writer_mark(raw: &[u8]) -> bool {
    raw.ends_with(WRITER_MARK.as_bytes())
}

/// True if `label` has 1 to [`MAX_LABEL_LEN`] visible ASCII characters and no colon.
pub(crate) fn is_label(label: &str) -> bool {
    (1..=MAX_LABEL_LEN).contains(&label.len())
        && label.bytes().all(|byte| byte.is_ascii_graphic() && byte != b':')
}

/// Parses a token that another process handed off. Tokens of other libraries are accepted too, if
/// they have 1 to 128 visible ASCII characters.
impl FromStr for Token {
    type Err = InvalidToken;

    fn from_str(token: &str) -> Result<Self, InvalidToken> {
        let is_visible = token.bytes().all(|byte| byte.is_ascii_graphic());
        if is_visible && (1..=Self::MAX_LEN).contains(&token.len()) {
            Ok(Self(token.into()))
        } else {
            Err(InvalidToken { len: token.len() })
        }
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.label() {
            "" => f.write_str("Token(…)"),
            label => write!(f, "Token(\"{label}:…\")"),
        }
    }
}

/// The error for a string that is not a token. The error does not show the string, because the
/// string may contain most of a real token, which is a secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidToken {
    len: usize,
}

impl fmt::Display for InvalidToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the token has {} bytes: a token has 1 to {} visible ASCII characters; use the string that \
             Token::as_str returned",
            self.len,
            Token::MAX_LEN
        )
    }
}

impl std::error::Error for InvalidToken {}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_token_is_a_label_and_128_random_bits() {
        let token = Token::generate("web-1/4711").unwrap();
        let (label, random) = token.as_str().split_once(':').unwrap();
        assert_eq!(label, "web-1/4711");
        assert_eq!(random.len(), 32);
        assert!(random.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b)));
        assert_ne!(token, Token::generate("web-1/4711").unwrap());
    }

    #[test]
    fn only_the_token_of_a_slot_names_it() {
        let token: Token = "web:00112233445566778899aabbccddeeff".parse().unwrap();

        for (key, slot) in [("k#0", "0"), ("k#999", "999"), ("k#1#r12", "r12")] {
            let named = token.clone().with_slot_mark(key.as_bytes());
            assert_eq!(named.label(), "web");
            assert_eq!(named.slot().as_deref(), Some(slot));
        }

        for key in ["k", "7", "k#", "k#r", "k#w", "k#1000", "order:r7"] {
            assert_eq!(token.clone().with_slot_mark(key.as_bytes()), token, "{key}");
        }
        assert_eq!(token.slot(), None);
        assert_eq!("a".parse::<Token>().unwrap().slot(), None);
    }

    #[test]
    fn a_token_is_parsed_from_its_text() {
        let token = Token::generate(&"l".repeat(MAX_LABEL_LEN)).unwrap();
        let copy: Token = token.to_string().parse().unwrap();
        assert_eq!(copy, token);
        assert_eq!(copy.label().len(), MAX_LABEL_LEN);
    }

    #[test]
    fn debug_hides_the_random_half_of_a_token() {
        let token = Token::generate("web").unwrap();
        assert_eq!(format!("{token:?}"), "Token(\"web:…\")");
        let foreign = Token::from_str("5ecre7").unwrap();
        assert_eq!(format!("{foreign:?}"), "Token(…)");
        assert_eq!(foreign.label(), "");
    }

    #[test]
    fn the_error_of_an_invalid_token_does_not_show_it() {
        for text in ["", "a b", "secret\n", "sécret", &"s".repeat(129)] {
            let error = Token::from_str(text).unwrap_err().to_string();
            assert!(error.contains(&format!("{} bytes", text.len())), "{error}");
            assert!(error.contains("1 to 128"), "{error}");
            assert!(!error.contains("secret") && !error.contains("sss"), "{error}");
        }
        assert!(Token::from_str(&"s".repeat(128)).is_ok());
    }

    #[test]
    fn values_of_other_programs_have_no_label() {
        let random = "00112233445566778899aabbccddeeff";

        assert_eq!(label_of(format!("web:{random}").as_bytes()), Some("web"));
        for foreign in [
            random.to_owned(),
            format!(":{random}"),
            format!("a:b:{random}"),
            format!("a b:{random}"),
            format!("wéb:{random}"),
            format!("web:{}", random.to_uppercase()),
            format!("web:{random}0"),
            format!("{}:{random}", "l".repeat(65)),
            String::from("web:secret"),
            String::new(),
        ] {
            assert_eq!(label_of(foreign.as_bytes()), None, "{foreign}");
        }
        assert_eq!(label_of(b"web:\xff"), None);
    }

    proptest! {
        #[test]
        fn the_label_is_read_from_the_value_of_a_key(label in "[!-9;-~]{1,64}") {
            let token = Token::generate(&label).unwrap();
            prop_assert_eq!(label_of(token.as_str().as_bytes()), Some(&*label));
            prop_assert!(Token::from_str(token.as_str()).is_ok());
        }
    }
}
