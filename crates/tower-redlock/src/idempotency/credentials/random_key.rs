//! Tells by the form of a key whether it is random. Other long keys are often made from data that two users can have, such
//! as the hash of a cart or the name of a product.

use std::collections::BTreeSet;

/// The length of a Nano ID, which is the shortest of the usual tokens.
const TOKEN_LEN: usize = 21;

/// Returns whether the key is a UUID of version 4 or 7, 32 hexadecimal digits, a ULID, or a token in Base64.
///
/// `may_have_more`: the key only has to contain one. That part may also be the id of a product, as in `buy-<uuid>`.
pub(super) fn is_random(key: &str, may_have_more: bool) -> bool {
    let lowercase = key.to_ascii_lowercase();
    let words: Vec<_> = lowercase.split(|letter: char| !letter.is_ascii_alphanumeric()).collect();
    // A Nano ID, 16 bytes or 32 bytes.
    let has_len_of_token = matches!(key.trim_end_matches('=').len(), TOKEN_LEN | 22 | 43);
    if words.iter().any(|word| is_number(word)) {
        may_have_more || words.len() == 1
    } else if words.windows(5).any(is_uuid) {
        may_have_more || words.len() == 5
    } else {
        (may_have_more || has_len_of_token) && key.as_bytes().windows(TOKEN_LEN).any(is_token)
    }
}

fn is_number(word: &str) -> bool {
    let is_of_ulid = |digit: u8| !b"ilou".contains(&digit);
    let is_ulid = word.len() == 26 && word.starts_with('0') && word.bytes().all(is_of_ulid);
    (is_ulid || (word.len() == 32 && is_hex(word))) && is_varied(word)
}

fn is_uuid(groups: &[&str]) -> bool {
    groups.iter().map(|group| group.len()).eq([8, 4, 4, 4, 12])
        && groups.iter().all(|group| is_hex(group))
        && groups.get(2).is_some_and(|version| version.starts_with(['4', '7']))
        && is_varied(&groups.concat())
}

fn is_hex(text: &str) -> bool {
    text.bytes().all(|digit| digit.is_ascii_hexdigit())
}

/// A counter or a time in the form of a random number has no letters, or few different digits.
fn is_varied(number: &str) -> bool {
    let digits: BTreeSet<u8> = number.bytes().collect();
    digits.len() >= 8 && digits.iter().any(u8::is_ascii_lowercase)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    Upper,
    Lower,
    Digit,
    Sign,
}

/// A token changes between capitals, small letters and digits more often than words and numbers do. The limits miss about
/// 2 of 100 tokens of this length, because a miss only refuses a retry, while a wrong match may replay it to another user.
fn is_token(text: &[u8]) -> bool {
    use Class::{Digit, Lower, Sign, Upper};

    let classes = text.iter().map(|digit| match digit {
        b'A'..=b'Z' => Some(Upper),
        b'a'..=b'z' => Some(Lower),
        b'0'..=b'9' => Some(Digit),
        b'-' | b'_' | b'+' | b'/' => Some(Sign),
        _ => None,
    });
    let Some(classes) = classes.collect::<Option<Vec<_>>>() else { return false };
    let count = |class| classes.iter().filter(|other| **other == class).count();
    let runs: Vec<_> = classes.chunk_by(|one, other| one == other).collect();
    // A word may begin with a capital.
    let is_change = |pair: &&[&[Class]]| {
        !matches!(pair, [[Sign, ..], _] | [_, [Sign, ..]] | [[Upper, ..], [Lower, ..]])
    };
    count(Upper) >= 3
        && count(Lower) >= 3
        && runs.windows(2).filter(is_change).count() >= 4
        && runs.windows(3).any(|runs| matches!(runs, [_, [Lower] | [Lower, Lower], _]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearly_all_tokens_count_as_random() {
        const DIGITS: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
        let mut random = fastrand::Rng::with_seed(1);
        for (len, most_missed) in [(21, 60), (43, 1)] {
            let mut token =
                || -> String { (0..len).map(|_| char::from(DIGITS[random.usize(..64)])).collect() };
            let missed = (0..2000).filter(|_| !is_random(&token(), false)).count();
            assert!(missed <= most_missed, "{missed} of {len} characters");
        }
    }
}
