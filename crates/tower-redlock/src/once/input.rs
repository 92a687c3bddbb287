//! The input of a call, and its hash.

use core::fmt::NumBuffer;
use std::borrow::Cow;
use std::sync::Arc;

use sha2::{Digest, Sha256};

use self::sealed::{Elements, Hasher};
use crate::records::RecordId;
use crate::records::run_info::InputHash;

/// The input of a call's work, such as the amount of a charge. A call fails with
/// [`KeyReused`](super::ErrorKind::KeyReused) if an earlier call with its key had another input.
///
/// An input is `()`, an integer, a string, or a tuple of up to 12 of these, such as
/// `(invoice.cents, &invoice.currency)`. Other types are not accepted on purpose. The struct of a
/// message may contain a timestamp or gain a field, and an honest duplicate would then be rejected.
///
/// Work without an input passes `()`, which matches every record. A record that was stored with
/// `()`, or by version 0.5.0, matches every input.
///
/// If you add, remove or reorder the elements of an input, calls with old keys get `KeyReused`. The
/// type of an integer does not matter.
///
/// # Stored format
///
/// The record keeps the first 16 bytes of a SHA-256 hash, as 32 hexadecimal digits. The hash covers
/// the 32 bytes of the record's id, and then each element of the input: its length in bytes as a
/// big-endian `u64`, and its text. The text of an integer is decimal, and that of `()` within a
/// tuple is empty. Nested tuples are flattened.
///
/// The hash does not hide a short input. Somebody who can read the store finds an amount by trying
/// all amounts.
#[diagnostic::on_unimplemented(
    message = "`{Self}` can't be the input of a call of `Once`",
    label = "not an `Input`",
    note = "pass the fields that must not differ between duplicates, as integers and strings in a \
            tuple, such as `(invoice.cents, &invoice.currency)`, or `()` if the work has no input"
)]
pub trait Input: Elements {}

#[expect(
    unnameable_types,
    reason = "a trait without a public path can't be implemented by other crates"
)]
mod sealed {
    #[derive(Debug)]
    pub struct Hasher(pub(super) sha2::Sha256);

    pub trait Elements {
        fn add_to(&self, hasher: &mut Hasher);

        fn matches_all(&self) -> bool {
            false
        }
    }
}

/// Returns the hash of `input`, or `None` if it matches every record.
pub(super) fn hash(id: &RecordId, input: &dyn Input) -> Option<InputHash> {
    if input.matches_all() {
        return None;
    }
    let mut hasher = Hasher(Sha256::new_with_prefix(id.as_bytes()));
    input.add_to(&mut hasher);
    Some(InputHash::new(&hasher.0.finalize().into()))
}

impl Hasher {
    fn add(&mut self, text: &str) {
        self.0.update((text.len() as u64).to_be_bytes());
        self.0.update(text);
    }
}

impl Input for () {}

impl Elements for () {
    fn add_to(&self, hasher: &mut Hasher) {
        hasher.add("");
    }

    fn matches_all(&self) -> bool {
        true
    }
}

impl<T: Input + ?Sized> Input for &T {}

impl<T: Input + ?Sized> Elements for &T {
    fn add_to(&self, hasher: &mut Hasher) {
        T::add_to(self, hasher);
    }

    fn matches_all(&self) -> bool {
        T::matches_all(self)
    }
}

macro_rules! strings {
    ($($string:ty),+) => {$(
        impl Input for $string {}

        impl Elements for $string {
            fn add_to(&self, hasher: &mut Hasher) {
                hasher.add(self);
            }
        }
    )+};
}

strings!(str, String, Box<str>, Arc<str>, Cow<'_, str>);

macro_rules! integers {
    ($($integer:ty),+) => {$(
        impl Input for $integer {}

        impl Elements for $integer {
            fn add_to(&self, hasher: &mut Hasher) {
                hasher.add(self.format_into(&mut NumBuffer::new()));
            }
        }
    )+};
}

integers!(u8, u16, u32, u64, u128, usize, i8, i16, i32, i64, i128, isize);

/// Implements the traits for the tuple with these elements, and for each shorter one.
macro_rules! tuples {
    () => {};
    ($first:ident $(, $rest:ident)*) => {
        impl<$first: Input, $($rest: Input),*> Input for ($first, $($rest),*) {}

        impl<$first: Input, $($rest: Input),*> Elements for ($first, $($rest),*) {
            #[expect(non_snake_case, reason = "each variable has the name of its type")]
            fn add_to(&self, hasher: &mut Hasher) {
                let ($first, $($rest),*) = self;
                $first.add_to(hasher);
                $($rest.add_to(hasher);)*
            }
        }

        tuples!($($rest),*);
    };
}

tuples!(A, B, C, D, E, F, G, H, I, J, K, L);
