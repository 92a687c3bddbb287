//! A process whose template was not filled in would lock other keys than the rest.

use redlock_core::Config;
use redlock_core::config::ConfigError;

/// Placeholders that no prefix can mean.
const CERTAIN: [&str; 7] = [
    "{{ prefix }}",
    "shop-{{ env }}:",
    "{{.Values.prefix}}:",
    "{{- include \"prefix\" . -}}",
    "{% if eu %}eu:{% endif %}",
    "<%= @prefix %>",
    "<no value>:",
];

/// Placeholders that a prefix might mean.
const LIKELY: [&str; 6] =
    ["{{prefix}}:", "#{prefix}:", "%{prefix}:", "%(prefix)s", "%PREFIX%", "@APP_NAME@:"];

fn with(variable: &str, value: &str) -> Result<Config, ConfigError> {
    let required = [("REDLOCK_SERVERS", "redis://a"), ("REDLOCK_KEY_PREFIX", "app:")];
    Config::from_vars(required.into_iter().chain([(variable, value)]))?.build()
}

#[track_caller]
fn assert_refused(config: Result<Config, ConfigError>, field: &str) {
    let error = config.unwrap_err();
    assert_eq!(error.field(), field);
    assert!(error.fix().contains("placeholder that was not filled in"), "{error}");
}

#[test]
fn a_placeholder_in_a_variable_is_refused() {
    for placeholder in CERTAIN.into_iter().chain(LIKELY) {
        for variable in ["REDLOCK_KEY_PREFIX", "REDLOCK_FLEET", "REDLOCK_TTL"] {
            assert_refused(with(variable, placeholder), variable);
            assert_refused(with(variable, &format!("“{placeholder}”")), variable);
        }
    }
    assert_refused(with("REDLOCK_SERVERS", "redis://{{ host }}"), "REDLOCK_SERVERS[0][0]");
}

#[test]
fn a_prefix_in_single_quotes_or_in_code_is_refused_only_for_a_certain_placeholder() {
    let quoted = |prefix| with("REDLOCK_KEY_PREFIX", &format!("'{prefix}'"));
    let in_code = |prefix| Config::servers(["redis://a"]).key_prefix(prefix).build();

    for prefix in CERTAIN {
        assert_refused(quoted(prefix), "REDLOCK_KEY_PREFIX");
        assert_refused(in_code(prefix), "key_prefix");
    }
    for prefix in LIKELY {
        assert_eq!(quoted(prefix).unwrap().key_prefix(), prefix.as_bytes());
        assert_eq!(in_code(prefix).unwrap().key_prefix(), prefix.as_bytes());
    }
}

#[test]
fn a_hash_tag_and_other_marks_are_a_valid_prefix() {
    for prefix in
        ["{shop}:", "{my shop}:", "{a}{b}:", "a:{b.c}:", "%C3%A4:", "a@b@c:", "100%:", "<shop>:"]
    {
        assert_eq!(with("REDLOCK_KEY_PREFIX", prefix).unwrap().key_prefix(), prefix.as_bytes());
    }
}
