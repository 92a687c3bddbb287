//! Matches glob patterns as `SCAN` does. `SCAN` itself can't find a lock whose key was evicted, and
//! of which only the eviction-proof copy is left.

/// True if a name matches a pattern with `*`, `?`, `[a-z]`, `[^a]` and `\`.
pub(super) fn matches(mut pattern: &[u8], mut name: &[u8]) -> bool {
    // For backtracking: the pattern after the last `*`, and the part of the name that this `*` has
    // not consumed.
    let mut last_star = None;
    while let [byte, rest @ ..] = name {
        if let [b'*', behind @ ..] = pattern {
            pattern = behind;
            last_star = Some((behind, name));
        } else if let Some(behind) = behind_match(pattern, *byte) {
            pattern = behind;
            name = rest;
        } else if let Some((behind, [_, untaken @ ..])) = last_star {
            pattern = behind;
            name = untaken;
            last_star = Some((behind, untaken));
        } else {
            return false;
        }
    }
    pattern.iter().all(|byte| *byte == b'*')
}

/// If the first element of `pattern` matches `byte`, returns the rest of the pattern.
fn behind_match(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    let (is_match, rest) = match pattern {
        [] => return None,
        [b'?', rest @ ..] => (true, rest),
        [b'[', b'^', set @ ..] => {
            let (is_member, rest) = find_in_set(set, byte);
            (!is_member, rest)
        }
        [b'[', set @ ..] => find_in_set(set, byte),
        [b'\\', one, rest @ ..] | [one, rest @ ..] => (*one == byte, rest),
    };
    is_match.then_some(rest)
}

/// Returns whether a set such as `[a-z]` contains the byte, and the rest of the pattern after that
/// set.
fn find_in_set(mut set: &[u8], byte: u8) -> (bool, &[u8]) {
    let mut is_member = false;
    loop {
        let (from, to, rest) = match set {
            [] => return (is_member, set),
            [b']', rest @ ..] => return (is_member, rest),
            [b'\\', one, rest @ ..] => (one, one, rest),
            [from, b'-', to, rest @ ..] => (from.min(to), from.max(to), rest),
            [one, rest @ ..] => (one, one, rest),
        };
        is_member |= (from..=to).contains(&&byte);
        set = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_on_a_server() {
        for (pattern, matched, unmatched) in [
            ("order:*", "order:", "orders"),
            ("*:*2", "a:2:12", "a:21"),
            ("a?c", "abc", "ac"),
            ("k#[0-9rw]*", "k#r12", "k#x"),
            ("[^a-c]", "d", "b"),
            (r"\*[\]]", "*]", "a]"),
        ] {
            assert!(matches(pattern.as_bytes(), matched.as_bytes()), "{pattern}");
            assert!(!matches(pattern.as_bytes(), unmatched.as_bytes()), "{pattern}");
        }
    }
}
