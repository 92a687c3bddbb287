//! Normalizes the string value of a setting, by the same rules for environment variables, files and
//! URLs.
//!
//! A shell strips quotes and comments, and expands variables. `docker run --env-file` and many
//! templates do not. For example, the line `REDLOCK_KEY_PREFIX="shop:"` gives the prefix without
//! quotes in a shell, and with quotes in Docker. Two processes that read this line in different
//! ways must still lock the same keys. So quotes are stripped here, and a value with a comment or
//! an unexpanded variable is rejected.

use std::borrow::Cow;
use std::time::Duration;

use self::Flaw::{Comment, Quote, Template, Variable};

const QUOTES: [(char, char); 4] = [('"', '"'), ('\'', '\''), ('“', '”'), ('‘', '’')];

/// The delimiters of placeholders in Jinja, Helm, ERB, Puppet and other templates. Single braces
/// are not listed, because `{shop}` is a hash tag of Redis.
const PLACEHOLDERS: [(&str, &str); 6] =
    [("{{", "}}"), ("{%", "%}"), ("<%", "%>"), ("#{", "}"), ("%{", "}"), ("%(", ")")];

/// What a Go template prints in place of a missing value.
const NO_VALUE: &str = "<no value>";

const TRUE: [&str; 6] = ["true", "yes", "on", "1", "y", "t"];
const FALSE: [&str; 6] = ["false", "no", "off", "0", "n", "f"];

/// The reason why the text of a setting is probably a mistake, and not the value that the user
/// meant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flaw {
    Comment,
    Quote,
    Template,
    Variable,
}

impl Flaw {
    pub(super) fn fix(self) -> &'static str {
        match self {
            Comment => "a comment follows the value: move the comment to a line of its own",
            Quote => "the value begins with a quote that is never closed: remove the quote",
            Template => {
                "this looks like a template placeholder that was not filled in: write the value instead (to keep \
                 these characters, put single quotes inside the value, as in \"'{{x}}'\")"
            }
            Variable => {
                "this looks like a variable that was not expanded: write the value of that variable instead (to \
                 keep the dollar sign, put single quotes inside the value: \"'$x'\" in a file, \"'\\$x'\" in a \
                 shell)"
            }
        }
    }

    /// Returns the advice for a flaw in a server's URL or credentials. An unexpanded variable there
    /// often stands for a password. So the advice is to use `password_file`, and not to copy the
    /// password into a configuration file.
    pub(super) fn fix_in_server(self) -> &'static str {
        match self {
            Variable => {
                "this looks like a variable that was not expanded: for a password, set password_file to a file \
                 that holds it (for Sentinels in a URL: sentinel_password_file); for anything else, write the value"
            }
            Comment | Quote | Template => self.fix(),
        }
    }
}

/// Strips surrounding whitespace, byte-order marks and one pair of enclosing quotes. Unlike
/// [`value`], it never fails.
pub(super) fn bare(text: &str) -> &str {
    let text = trimmed(text);
    unquoted(text).map_or(text, |(_, inner)| trimmed(inner))
}

/// Strips outer spaces and quotes. Fails if the text has a comment, an unclosed quote, an
/// unexpanded variable or a template placeholder. Text in single quotes is taken literally.
pub(super) fn value(text: &str) -> Result<&str, Flaw> {
    let text = trimmed(text);
    match unquoted(text) {
        Some(('\'', inner)) => return Ok(trimmed(inner)),
        Some((_, inner)) if has_variable(inner) => return Err(Variable),
        Some((_, inner)) if has_placeholder(inner) => return Err(Template),
        Some((_, inner)) => return Ok(trimmed(inner)),
        None => {}
    }
    if has_comment(text) {
        Err(Comment)
    } else if QUOTES.iter().any(|(begin, _)| text.starts_with(*begin)) {
        Err(Quote)
    } else if has_variable(text) {
        Err(Variable)
    } else if has_placeholder(text) {
        Err(Template)
    } else {
        Ok(text)
    }
}

/// True if the text has an unmistakable template placeholder: one that contains a space, as in
/// `{{ prefix }}`, or names a field, as in `{{.Prefix}}`, or is [`NO_VALUE`]. Such a key prefix is
/// rejected even if it is in single quotes, or was set in code.
pub(super) fn is_certainly_template(text: &str) -> bool {
    let is_certain = |inner: &str| inner.contains(char::is_whitespace) || inner.starts_with('.');
    text.contains(NO_VALUE) || placeholders(text).any(is_certain)
}

/// Returns a password or the name of a user without a leading byte-order mark and without trailing
/// line ends. All other characters are kept, because they may belong to the secret.
pub(super) fn secret(text: &str) -> &str {
    text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n'])
}

/// True if the whole text is an unexpanded variable, `${NAME}` or `$(NAME)`. In a URL or a
/// configuration file, such a text is rejected instead of being used as a password.
pub(super) fn is_variable(text: &str) -> bool {
    let name = text.strip_prefix("${").and_then(|name| name.strip_suffix('}'));
    let name = name.or_else(|| text.strip_prefix("$(").and_then(|name| name.strip_suffix(')')));
    name.is_some_and(|name| !name.is_empty() && name.chars().all(is_name_character))
}

/// Parses a boolean such as `true`, `yes` or `off`, ignoring case.
pub(super) fn flag(text: &str) -> Option<bool> {
    let is_in = |words: &[&str]| words.iter().any(|word| word.eq_ignore_ascii_case(text));
    if is_in(&TRUE) { Some(true) } else { is_in(&FALSE).then_some(false) }
}

/// Removes the underscores between digits, as in `7_000`, which TOML allows and `parse` does not.
pub(super) fn number(text: &str) -> Cow<'_, str> {
    let digits = |part: &str| part.starts_with(|c: char| c.is_ascii_digit());
    let has_inner_underscore = text.contains('_') && !text.starts_with('_');
    if has_inner_underscore && text.split('_').skip(1).all(digits) {
        text.replace('_', "").into()
    } else {
        text.into()
    }
}

/// Parses a duration. The error says how to correct the text.
pub(super) fn time(text: &str) -> Result<Duration, &'static str> {
    // `humantime` reads `M` as months, but the user may mean minutes.
    if text.contains('M') {
        return Err("M can mean minutes or months: write 1m for a minute, or 30d for a month");
    }
    humantime::parse_duration(text).map_err(|_| "write a time with its unit, such as 10s or 500ms")
}

/// Parses a duration by the same rules as the settings, for the `redlock` CLI and the examples.
///
/// # Errors
///
/// A hint on how to correct the string.
pub fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    time(value(text).map_err(Flaw::fix)?)
}

pub(super) fn trimmed(text: &str) -> &str {
    // Editors put a byte-order mark in front of a file, and text that is copied from a web page may
    // contain zero-width spaces.
    text.trim_matches(|c: char| c.is_whitespace() || matches!(c, '\u{feff}' | '\u{200b}'))
}

/// If the whole text is in one pair of quotes, returns the opening quote and the text inside. A
/// text such as `"a","b"` gives `None`, because its first and last quotes belong to different
/// pairs.
fn unquoted(text: &str) -> Option<(char, &str)> {
    QUOTES.iter().find_map(|(begin, end)| {
        let inner = text.strip_prefix(*begin)?.strip_suffix(*end)?;
        (!inner.contains([*begin, *end])).then_some((*begin, inner))
    })
}

/// True if the text has a comment: a `#` after whitespace, or a leading `#` that is followed by a
/// space or by nothing.
fn has_comment(text: &str) -> bool {
    text == "#"
        || text.starts_with("# ")
        || text.match_indices('#').any(|(at, _)| text[..at].ends_with(char::is_whitespace))
}

/// True if the text contains `${NAME}`, `$(NAME)` or `$NAME`. A lower-case `$name` counts only at
/// the start of the text, because `a$b` may be a literal value.
fn has_variable(text: &str) -> bool {
    text.match_indices('$').any(|(at, _)| {
        let rest = &text[at + 1..];
        let end = rest.find(|c: char| !is_name_character(c)).unwrap_or(rest.len());
        let name = &rest[..end];
        match rest.chars().next() {
            Some('{') => rest.contains('}'),
            Some('(') => rest.contains(')'),
            Some('0'..='9') | None => false,
            Some(_) => !name.is_empty() && (at == 0 || !name.contains(char::is_lowercase)),
        }
    })
}

/// True if the text contains one of the [`PLACEHOLDERS`], [`NO_VALUE`], `%NAME%` or `@NAME@`.
fn has_placeholder(text: &str) -> bool {
    // Require more than two characters, so that percent-encoding such as `%C3%A4` is not taken for
    // a placeholder.
    let is_name = |name: &str| {
        name.len() > 2
            && name.starts_with(|c: char| c.is_ascii_uppercase())
            && name.chars().all(|c| is_name_character(c) && !c.is_ascii_lowercase())
    };
    let has_name = |mark| between(text, (mark, mark)).any(is_name);
    text.contains(NO_VALUE) || placeholders(text).next().is_some() || has_name("%") || has_name("@")
}

/// Returns the text between the delimiters of each placeholder.
fn placeholders(text: &str) -> impl Iterator<Item = &str> {
    PLACEHOLDERS.into_iter().flat_map(move |marks| between(text, marks))
}

/// Returns the text between each `begin` delimiter and the next `end` delimiter.
fn between<'t>(text: &'t str, (begin, end): (&'t str, &'t str)) -> impl Iterator<Item = &'t str> {
    let inner = move |(at, _): (usize, &str)| Some(text[at + begin.len()..].split_once(end)?.0);
    text.match_indices(begin).filter_map(inner)
}

/// True if `c` can be part of the name of a variable.
fn is_name_character(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_has_no_outer_spaces_marks_and_quotes() {
        for text in [
            "shop:",
            " shop:\r\n",
            "\u{feff}shop:",
            "\"shop:\"",
            "'shop:'",
            "“shop:”",
            " \"shop: \"\r",
            "\u{feff}\"shop:\"",
        ] {
            assert_eq!(value(text), Ok("shop:"), "{text:?}");
            assert_eq!(bare(text), "shop:", "{text:?}");
        }
    }

    #[test]
    fn a_text_that_can_be_meant_stays_as_it_is() {
        for text in ["it's:", "#shop:", "a#b", "a$b:", "us$:", "$1:", "my app:", "100%", "a\"b\"c"]
        {
            assert_eq!(value(text), Ok(text));
        }
        assert_eq!(value("'\"shop:\"'"), Ok("\"shop:\""));
        assert_eq!(value("'$APP:'"), Ok("$APP:"));
        assert_eq!(value("\"shop #1\""), Ok("shop #1"));
        assert_eq!(bare("\"redis://a\",\"redis://b\""), "\"redis://a\",\"redis://b\"");
    }

    #[test]
    fn a_text_that_no_reader_can_mean_has_a_flaw() {
        for (text, flaw) in [
            ("shop: # the shop", Comment),
            ("\"shop:\" # the shop", Comment),
            ("# none", Comment),
            ("\"shop:", Quote),
            ("'shop'-1:", Quote),
            ("$APP:", Variable),
            ("$app", Variable),
            ("eu-$APP:", Variable),
            ("eu-${app}:", Variable),
            ("$(APP):", Variable),
            ("\"$APP:\"", Variable),
        ] {
            assert_eq!(value(text), Err(flaw), "{text}");
        }
    }

    #[test]
    fn a_secret_keeps_everything_but_the_line_end() {
        for text in ["\"a", "'a'", "$ecret", " a ", "a # b", "a$B", "\t"] {
            assert_eq!(secret(text), text);
            assert!(!is_variable(text), "{text}");
        }
        assert_eq!(secret("\u{feff}a b\r\n"), "a b");
        assert!(is_variable("${REDIS_PASSWORD}") && is_variable("$(REDIS_PASSWORD)"));
        for text in ["${}", "${a b}", "${a}b", "$A"] {
            assert!(!is_variable(text), "{text}");
        }
    }

    #[test]
    fn a_time_needs_a_unit_that_has_one_meaning() {
        for (text, seconds) in
            [("10s", 10), ("1m 30s", 90), ("1h", 3_600), ("2 min", 120), ("30d", 2_592_000)]
        {
            assert_eq!(time(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        for text in ["1M", "1M 2s", "10S", "10", "", "-1s", "s"] {
            assert!(time(text).is_err(), "{text}");
        }
    }

    #[test]
    fn underscores_separate_only_digits() {
        for (text, plain) in
            [("1_000", "1000"), ("1_0_0", "100"), ("_1", "_1"), ("1_", "1_"), ("1__0", "1__0")]
        {
            assert_eq!(number(text), plain);
        }
    }
}
