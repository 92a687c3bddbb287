//! Configurations that are deserialized from a file.

use redlock_core::config::ConfigError;
use redlock_core::locks::Released;
use redlock_core::status::Provisioned;
use redlock_core::{Config, Redlock};
use redlock_tests::{Fleet, HANG, eventually, provision};
use serde_json::json;

use super::millis;

#[tokio::test]
async fn a_deserialized_configuration_is_applied() {
    let fleet = Fleet::start(3).await;
    let config: Config = serde_json::from_value(json!({
        "servers": [
            fleet[0].url(),
            fleet[1].url(),
            { "host": "127.0.0.1", "port": fleet[2].port() },
        ],
        "ttl": "4000s",
        "max_ttl": "4000s",
        "server_deadline": "5s",
        "key_prefix": "shop:",
        "label": "reader",
        "drift_factor": 0.25,
    }))
    .unwrap();
    let redlock = Redlock::new(config);

    assert_eq!(provision(&redlock).await, Provisioned::New);

    let guard = redlock.lock("order").await.unwrap();
    assert_eq!(guard.token().label(), "reader");
    assert!(guard.remaining() < millis(3_000_000));

    for server in &fleet {
        let left = eventually(HANG, "the key", async || server.pttl("shop:order").await).await;
        assert!(left > millis(3_000_000) && left <= millis(4_000_000), "{left:?}");
    }
    assert_eq!(guard.release().await, Released::Released);
    fleet.eventually_empty(HANG).await;
}

#[tokio::test]
async fn a_deserialized_cluster_uses_its_ring() {
    let fleet = Fleet::start(2).await;
    let config: Config = serde_json::from_value(json!({
        "key_prefix": "",
        "cluster": [
            { "name": "eu", "servers": [fleet[0].url()] },
            { "name": "us", "servers": [fleet[1].url()] },
        ],
        "ring": "ketama",
        "ttl": "1h",
        "max_ttl": "1h",
        "server_deadline": "5s",
    }))
    .unwrap();
    let redlock = Redlock::new(config);

    assert_eq!(provision(&redlock).await, Provisioned::New);

    // The expected groups come from another implementation of this ring.
    let guards = redlock.lock_all(["foo", "example_key:42"]).await.unwrap();
    assert_eq!(fleet[0].keys().await, ["foo"]);
    assert_eq!(fleet[1].keys().await, ["example_key:42"]);

    drop(guards);
    fleet.eventually_empty(HANG).await;
}

/// Reads a file with this content.
fn file(content: impl AsRef<[u8]>) -> Result<Config, ConfigError> {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("locks.toml");
    std::fs::write(&path, content).unwrap();
    Config::from_file(path)
}

/// The example in the documentation of `Config`.
fn documented() -> String {
    let source = include_str!("../../../../crates/redlock-core/src/config/mod.rs");
    let (_, example) = source.split_once("/// ```toml\n").unwrap();
    let (example, _) = example.split_once("/// ```").unwrap();
    let lines = example.lines().map(|line| line.trim_start_matches("///").trim_start());
    lines.collect::<Vec<_>>().join("\n")
}

fn assert_documented(config: &Config) {
    let servers = ["10.0.0.1:6379/0", "10.0.0.2:6379/1", "10.0.0.3:6379/1"];
    assert_eq!(config.groups().next().unwrap().1, servers);
    assert_eq!(config.ttl(), millis(10_000));
}

#[test]
fn the_documented_file_is_read_by_each_reader() {
    let text = documented();
    assert_documented(&file(&text).unwrap());
    let source = config::File::from_str(&text, config::FileFormat::Toml);
    let layers = config::Config::builder().add_source(source).build().unwrap();
    assert_documented(&layers.try_deserialize().unwrap());
}

#[test]
fn a_commented_line_of_the_documented_file_is_valid_too() {
    let text = documented();
    let other: Vec<&str> = text
        .lines()
        .filter_map(|line| line.strip_prefix("# "))
        .filter(|line| line.ends_with(']'))
        .collect();
    assert_eq!(other.len(), 3, "{text}");

    for line in other {
        file(format!("key_prefix = ''\n{line}")).unwrap();
    }
}

#[test]
fn numbers_of_another_reader_can_be_texts() {
    let text = r#"key_prefix = "app:"
servers = [{ host = "a", port = "7000", database = "2", ssl = "false" }]"#;
    let source = config::File::from_str(text, config::FileFormat::Toml);
    let epoch = config::Config::builder().add_source(source).set_override("epoch", 3_u64).unwrap();
    let config: Config = epoch.build().unwrap().try_deserialize().unwrap();
    assert_eq!(config.groups().next().unwrap().1, ["a:7000/2"]);
    assert_eq!(config.epoch(), 3);
}

#[test]
fn a_file_is_read_as_any_editor_saves_it() {
    let text = documented();
    let lines = text.replace('\n', "\r\n");
    let utf16 = |unit: fn(u16) -> [u8; 2]| -> Vec<u8> {
        format!("\u{feff}{lines}").encode_utf16().flat_map(unit).collect()
    };

    for content in [
        lines.clone().into_bytes(),
        format!("\u{feff}{text}").into_bytes(),
        utf16(u16::to_le_bytes),
        utf16(u16::to_be_bytes),
    ] {
        assert_documented(&file(content).unwrap());
    }
}

#[test]
fn the_error_of_a_file_has_the_field_and_the_line_without_a_secret() {
    for (text, error, line) in [
        ("ttl = 10\nservers = ['redis://a']", "ttl = 10: write a time with its unit", 1),
        ("servers = ['redis://:s3cret@a']\n\nttl = '1ms'", "ttl = 1ms: nothing is left", 3),
        (
            "servers = [\n'redis://a',\n'redis://:s3cret@a/x',\n'redis://c']",
            "servers[1] = redis://***",
            3,
        ),
        (
            "servers = [\n{ host = 'a',\nauth = 's3cret', port = 's3cret' }]",
            "servers[0].port = ***",
            3,
        ),
        (
            "servers = [{ host = 'a', password = 's3cret' }]",
            "servers[0].password = ***: there is no such field",
            1,
        ),
        ("cluster = [\n['redis://a'],\n['s3cret']]", "cluster[1].servers[0] = ***", 3),
        ("cluster = [\n['redis://a'],\n['redis://b', 'redis://c']]", "cluster[1] = 2 servers", 3),
        ("\ntll = 's3cret'\nservers = ['redis://a']", "tll = ***: no setting has this name", 2),
        ("servers = ['redis://a']\nretry_interval_base = '9s'", "retry_interval = 9s to 3s", 2),
        ("servers = ['redis://a']\n[checks]\nmode = 'off'", "checks.mode = off: write refuse", 3),
        ("servers = ['redis://a']\nfleet = 's3cret", "file = ", 2),
        ("servers = ['redis://:s3cret@a', x]", "file = ", 1),
        ("servers = ['redis://:s3cret@a']\nepoch = 1\nepoch = 2", "file = ", 3),
    ] {
        let refused = file(text).unwrap_err();
        let shown = refused.to_string();
        assert!(shown.starts_with(error), "{shown}");
        assert!(shown.contains(&format!("line {line}")) && shown.contains("locks.toml"), "{shown}");
        assert!(!format!("{shown}{refused:?}").contains("s3cret"), "{shown}");
    }
    let missing = Config::from_file("/no/such/locks.toml").unwrap_err().to_string();
    assert!(missing.contains("/no/such/locks.toml can't be read"), "{missing}");
}

/// A file of an application whose locks are a section of it, read by `toml` itself, which quotes
/// lines in its errors.
#[test]
fn an_error_within_another_file_does_not_quote_a_line_of_the_settings() {
    #[derive(Debug, serde::Deserialize)]
    struct Application {
        #[expect(dead_code, reason = "only its error matters")]
        locks: Config,
    }
    for field in ["ttl = 10", "tll = 's3cret'", "ring = 'md5'"] {
        let text = format!("[locks]\nservers = ['redis://:s3cret@a']\n{field}");
        let refused = toml::from_str::<Application>(&text).unwrap_err().to_string();
        assert!(refused.contains(&field[..3]) && !refused.contains("s3cret"), "{refused}");
        let whole = text.replace("[locks]\n", "");
        let refused = toml::from_str::<Config>(&whole).unwrap_err().to_string();
        assert!(refused.contains(&field[..3]) && !refused.contains("s3cret"), "{refused}");
    }
}

/// The error is in the list of servers, whose line has the password.
#[test]
fn an_error_about_a_server_within_another_file_does_not_quote_its_password() {
    #[derive(Debug, serde::Deserialize)]
    struct Application {
        #[expect(dead_code, reason = "only its error matters")]
        locks: Config,
    }
    for server in [
        "{ host = 'a', auth = 's3cret', port = 'x' }",
        "{ host = 'a', password = 's3cret' }",
        "'redis://:s3cret@a/x'",
        "'redis://:s3cret@a', 7",
    ] {
        let settings = format!("servers = [{server}]");
        let refused = toml::from_str::<Config>(&settings).unwrap_err().to_string();
        assert!(refused.contains("servers[") && !refused.contains("s3cret"), "{refused}");
        let file = format!("[locks]\n{settings}");
        let refused = toml::from_str::<Application>(&file).unwrap_err().to_string();
        assert!(refused.contains("servers[") && !refused.contains("s3cret"), "{refused}");
    }
}
