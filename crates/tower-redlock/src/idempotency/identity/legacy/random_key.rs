//! Recognizes random idempotency keys by their format. Length alone proves nothing: two users can
//! send the same long key, such as the hash of a cart or the name of a product.

use std::collections::BTreeSet;

/// Returns whether the key is a UUID of version 4 or 7, 32 hexadecimal digits or a ULID. Base64
/// does not count, because a Base64 string may be a hash instead of a random value.
///
/// If `may_have_more` is true, the key only has to contain such a value, and may have other text
/// around it. That is weaker evidence of a random key: in `buy-<uuid>`, the UUID may name a
/// product.
pub(crate) fn is_random(key: &str, may_have_more: bool) -> bool {
    let lowercase = key.to_ascii_lowercase();
    let words: Vec<_> = lowercase.split(|letter: char| !letter.is_ascii_alphanumeric()).collect();
    if words.iter().any(|word| is_number(word)) {
        may_have_more || words.len() == 1
    } else {
        words.windows(5).any(is_uuid) && (may_have_more || words.len() == 5)
    }
}

/// Returns true if `word` is a ULID or 32 hexadecimal digits, and looks random.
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

/// Returns true if `number` contains a letter and at least 8 different characters. Most counters
/// and timestamps that are padded to the length of a random value fail this test.
fn is_varied(number: &str) -> bool {
    let digits: BTreeSet<u8> = number.bytes().collect();
    digits.len() >= 8 && digits.iter().any(u8::is_ascii_lowercase)
}
