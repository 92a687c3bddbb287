//! The id of a record.

use std::error::Error;
use std::fmt;
use std::str::FromStr;

use redlock_core::Key;

use super::fingerprint::Fingerprint;

/// The id under which the idempotency record of a request is stored.
///
/// The id is a hash of the [service name](crate::idempotency::IdempotencyLayer::service), the
/// caller, the method, the path and the `Idempotency-Key`, so all retries of a request have the
/// same id. For a call of [`Once`](crate::Once), it is a hash of the name of the `Once` and the key
/// of the call.
///
/// `IdempotencyLayer` inserts the id into the extensions of the request. A handler can pass it on
/// to another service, such as a payment provider, as the idempotency key and as the reference of a
/// charge. As long as the provider remembers that key, it charges only once, even if the handler
/// runs twice.
///
/// ```
/// use axum::Extension;
/// use tower_redlock::records::RecordId;
///
/// async fn pay(Extension(id): Extension<RecordId>) {
///     let request = http::Request::post("https://provider.example/charges")
///         .header("idempotency-key", id.reference());
/// #   assert!(request.body(()).is_ok());
/// }
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RecordId {
    hash: [u8; 32],
}

impl RecordId {
    /// Returns a short form of the id: the first 32 of its 64 hexadecimal digits.
    ///
    /// Send this string to a payment provider, as the idempotency key and as the reference of the
    /// charge. The whole id is too long for some providers, which reject more than 36 characters.
    /// For an in-progress record, `redlock records` accepts the short form in place of the id.
    ///
    /// **If your service already sends all 64 digits, or any other part of the id, do not switch to
    /// this method.** A request that began before the switch and is retried after it would send the
    /// provider two different keys. The retry would not find the first charge, and would charge
    /// again.
    ///
    /// ```
    /// use tower_redlock::records::RecordId;
    ///
    /// let id: RecordId = "0123456789abcdef".repeat(4).parse()?;
    /// assert_eq!(id.reference(), "0123456789abcdef0123456789abcdef");
    /// # Ok::<(), tower_redlock::records::InvalidRecordId>(())
    /// ```
    #[must_use]
    pub fn reference(&self) -> String {
        base16ct::lower::encode_string(&self.hash[..16])
    }

    pub(crate) fn from_bytes(hash: [u8; 32]) -> Self {
        Self { hash }
    }

    pub(crate) fn as_bytes(&self) -> &[u8; 32] {
        &self.hash
    }

    /// Reads the id of the request that an alias record points to. An alias record stores that id
    /// in its fingerprint field; see `Attempt::alias_of`.
    pub(crate) fn from_alias(fingerprint: Fingerprint) -> Self {
        Self::from_bytes(*fingerprint.as_bytes())
    }

    /// The key that is locked while a request with this id is handled.
    pub(crate) fn lock_key(&self) -> Key {
        Key::hashed(format!("idempotency:{self}"))
    }
}

/// Writes the id as 64 hexadecimal digits.
impl fmt::Display for RecordId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut digits = [0; 64];
        f.write_str(base16ct::lower::encode_str(&self.hash, &mut digits).map_err(|_| fmt::Error)?)
    }
}

impl fmt::Debug for RecordId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RecordId({:02x}{:02x}…)", self.hash[0], self.hash[1])
    }
}

/// Parses the 64 hexadecimal digits of `Display`, for an id that the application has stored.
impl FromStr for RecordId {
    type Err = InvalidRecordId;

    fn from_str(text: &str) -> Result<Self, InvalidRecordId> {
        let mut hash = [0; 32];
        if text.len() != 2 * hash.len() || base16ct::mixed::decode(text, &mut hash).is_err() {
            return Err(InvalidRecordId(()));
        }
        Ok(Self::from_bytes(hash))
    }
}

/// The error for a string that is not a [`RecordId`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidRecordId(());

impl fmt::Display for InvalidRecordId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("invalid record id: expected 64 hexadecimal digits")
    }
}

impl Error for InvalidRecordId {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_id_is_parsed_from_64_hexadecimal_digits() {
        let digits = "0123456789abcdef".repeat(4);
        assert_eq!(digits.parse::<RecordId>().unwrap().to_string(), digits);
        for text in [
            String::new(),
            digits[1..].to_owned(),
            format!("{digits}0"),
            digits.replace('0', "+"),
            digits.replace("01", "é"),
        ] {
            assert!(text.parse::<RecordId>().is_err(), "{text}");
        }
    }
}
