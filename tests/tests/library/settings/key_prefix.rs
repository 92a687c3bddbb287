//! A configuration with servers has to choose its key prefix.

use redlock_core::Config;
use redlock_core::config::{ConfigBuilder, ConfigError, Group};
use serde_json::json;

fn from_variable(prefix: Option<&str>) -> Result<ConfigBuilder, ConfigError> {
    let prefix = prefix.map(|prefix| ("REDLOCK_KEY_PREFIX", prefix));
    Config::from_vars([("REDLOCK_SERVERS", "redis://a")].into_iter().chain(prefix))
}

#[test]
fn servers_without_a_chosen_prefix_are_refused() {
    for (builder, example) in [
        (Config::servers(["redis://a"]), "locks:"),
        (Config::cluster([Group::named("eu", ["redis://a"])]), "locks:"),
        (Config::servers(["redis+cluster://a,b"]), "{locks}:"),
    ] {
        let error = builder.clone().build().unwrap_err();

        assert_eq!(error.field(), "key_prefix");
        assert!(error.fix().contains(&format!("such as \"{example}\"")), "{error}");
        assert!(error.fix().contains("without a prefix, write \"\""), "{error}");
        assert!(builder.key_prefix(example).build().is_ok());
    }
}

#[test]
fn a_file_without_a_prefix_is_refused() {
    for file in [
        json!({ "servers": ["redis://a"] }),
        json!({ "servers": ["redis://a"], "key_prefix": null }),
    ] {
        let error = serde_json::from_value::<Config>(file).unwrap_err().to_string();

        assert!(error.starts_with("key_prefix = (not set): "), "{error}");
    }
}

#[test]
fn a_blank_variable_chooses_no_prefix() {
    for blank in [None, Some(""), Some(" "), Some("\r\n"), Some("\u{feff}")] {
        let builder = from_variable(blank).unwrap();

        let error = builder.clone().build().unwrap_err();

        assert_eq!(error.field(), "REDLOCK_KEY_PREFIX", "{blank:?}");
        assert!(error.fix().contains("two quote characters"), "{error}");
        assert_eq!(builder.key_prefix("app:").build().unwrap().key_prefix(), b"app:");
    }
}

#[test]
fn the_empty_prefix_can_be_chosen_in_code_in_a_file_and_in_the_variable() {
    let in_code = Config::servers(["redis://a"]).key_prefix("").build().unwrap();
    let file = json!({ "servers": ["redis://a"], "key_prefix": "" });
    let in_file: Config = serde_json::from_value(file).unwrap();

    assert_eq!(in_code.key_prefix(), b"");
    assert_eq!(in_file.key_prefix(), b"");
    for quotes in ["\"\"", "''", " \"\"\r\n"] {
        let in_variable = from_variable(Some(quotes)).unwrap().build().unwrap();
        assert_eq!(in_variable.key_prefix(), b"", "{quotes}");
    }
}

/// `docker run --env-file` passes the spellings of a shell on as they are.
#[test]
fn the_quotes_of_a_shell_do_not_become_the_prefix() {
    for spelling in ["'\"\"'", "\"''\"", "\\\"\\\""] {
        let error = from_variable(Some(spelling)).unwrap_err();

        assert!(error.fix().starts_with("the quotes would become the prefix"), "{error}");
    }

    let file = json!({ "servers": ["redis://a"], "key_prefix": "'\"\"'" });
    let kept: Config = serde_json::from_value(file).unwrap();
    assert_eq!(kept.key_prefix(), b"\"\"");
}

#[test]
fn locks_in_memory_need_no_prefix() {
    assert_eq!(Config::memory().build().unwrap().key_prefix(), b"");
}
