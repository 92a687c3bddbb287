//! Deserializes a configuration from a file, in any format that serde can read.
//!
//! The errors that this module creates never quote a value that may be a password. Some parsers
//! quote the whole line in their errors, so this module checks names and types itself. But a syntax
//! error comes from the parser: `Deserialize` returns it unchanged, while `Config::from_file` keeps
//! only its message and line number.

use std::fmt;

use serde::de::{Deserialize, Deserializer, Error, MapAccess, Visitor};

use super::fields::{not_given, twice, wrong};
use super::servers::{groups, servers};
use super::value::Value;
use super::{LISTS, SETTINGS, is_top_level, named, unknown};
use crate::config::check::groups::Source;
use crate::config::server::Server;
use crate::config::{Config, ConfigBuilder, ConfigError, Group};

const EXPECTED: &str = "expected the settings of a lock service, such as servers and ttl";

/// The reason why a file is rejected.
pub(super) enum Refusal<E> {
    Setting(ConfigError),
    /// An error of the deserializer, such as a syntax error.
    Format(E),
}

/// The part of a configuration file that has been read so far.
struct File {
    settings: ConfigBuilder,
    servers: Option<Vec<Server>>,
    cluster: Option<Vec<Group>>,
    names: Vec<String>,
    /// The error that stopped the deserializer. It is kept here because a serde error can carry
    /// only a message, and `read` has to return the whole `ConfigError`.
    refused: Option<ConfigError>,
}

impl<'de> Deserialize<'de> for Config {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let builder = read(deserializer).map_err(|refusal| match refusal {
            Refusal::Setting(error) => D::Error::custom(error),
            Refusal::Format(error) => error,
        })?;
        builder.build().map_err(D::Error::custom)
    }
}

pub(super) fn read<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<ConfigBuilder, Refusal<D::Error>> {
    let mut file = File {
        settings: ConfigBuilder::new(Vec::new(), Source::Servers),
        servers: None,
        cluster: None,
        names: Vec::new(),
        refused: None,
    };
    match deserializer.deserialize_any(&mut file) {
        Ok(()) => file.into_builder().map_err(Refusal::Setting),
        Err(error) => Err(file.refused.map_or(Refusal::Format(error), Refusal::Setting)),
    }
}

impl File {
    fn into_builder(self) -> Result<ConfigBuilder, ConfigError> {
        let (source, groups) = match (self.servers, self.cluster) {
            (Some(servers), None) => (Source::Servers, vec![Group::unnamed(servers)]),
            (None, Some(groups)) => (Source::Cluster, groups),
            (None, None) => {
                let fix = "give a list of servers, or a cluster of such lists";
                return Err(not_given("servers", fix));
            }
            (Some(_), Some(_)) => {
                let fix = "give either servers or cluster, which lists the servers of each group";
                return Err(ConfigError::new("cluster", "(given with servers)", fix));
            }
        };
        let mut builder = self.settings;
        builder.source = source;
        builder.groups = groups;
        Ok(builder)
    }

    fn set(&mut self, name: &str, value: Value) -> Result<(), ConfigError> {
        if self.names.iter().any(|earlier| earlier == name) {
            return Err(twice(name));
        }
        self.names.push(name.into());
        match (name, value) {
            (_, Value::Missing) => {}
            ("servers", value) => self.servers = Some(servers(name, value)?),
            ("cluster", value) => self.cluster = Some(groups(name, value)?),
            ("previous", value) => {
                self.settings = self.settings.clone().previous(groups(name, value)?);
            }
            ("checks", Value::Fields(checks)) => {
                for (check, policy) in checks {
                    self.set(&format!("checks.{check}"), policy)?;
                }
            }
            ("checks", _) => {
                return Err(wrong(name, "write the names of checks and their policies"));
            }
            (name, value) => {
                let setting = named(name).ok_or_else(|| unknown_field(name))?;
                let value = match value {
                    Value::Text(text) => text,
                    // Reject a number where a string is expected, because parsing may have changed
                    // it: `key_prefix = 2.0` would become `2`.
                    Value::Flag(_) | Value::Integer(_) | Value::Decimal(_) if setting.is_text() => {
                        return Err(setting.unusable("(a number)"));
                    }
                    value => value.into_text().ok_or_else(|| setting.unusable("***"))?,
                };
                self.settings = setting.set(self.settings.clone(), &value)?;
            }
        }
        Ok(())
    }

    /// Stores `error` for `read` to return, and returns a serde error that stops the deserializer.
    fn refuse<E: Error>(&mut self, error: ConfigError) -> E {
        E::custom(self.refused.insert(error))
    }
}

fn unknown_field(name: &str) -> ConfigError {
    let settings = SETTINGS.iter().map(|setting| setting.name);
    let known = settings.chain(LISTS).map(str::to_owned);
    let hint = "settings belong at the top level of the file, and the host, password and database belong in the \
                URLs of servers";
    unknown(name, known, hint)
}

macro_rules! refuse {
    ($($visit:ident($type:ty)),*) => {
        $(fn $visit<E: Error>(self, _: $type) -> Result<(), E> {
            Err(E::custom(EXPECTED))
        })*
    };
}

impl<'de> Visitor<'de> for &mut File {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the settings of a lock service")
    }

    // Reject scalars with our own message, because serde's message would repeat the value, which
    // may be a password.
    refuse!(visit_bool(bool), visit_i64(i64), visit_u64(u64), visit_f64(f64), visit_str(&str));
    refuse!(visit_i128(i128), visit_u128(u128));

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        while let Some(name) = fields.next_key::<String>()? {
            // Check the name before the value is parsed. An unknown field may hold a password,
            // which the parser would quote if the value is malformed.
            if !is_top_level(&name) {
                return Err(self.refuse(unknown_field(&name)));
            }
            let value = fields.next_value()?;
            self.set(&name, value).map_err(|error| self.refuse::<A::Error>(error))?;
        }
        Ok(())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::time::Duration;

    use super::*;
    use crate::config::Safety;
    use crate::config::environment::tests::assert_all_set;
    use crate::config::server::tests::login;
    use crate::config::tests::addresses;

    pub(in crate::config::settings) fn read(json: &str) -> Result<Config, String> {
        serde_json::from_str(json).map_err(|error| error.to_string())
    }

    #[test]
    fn every_setting_can_be_set_in_a_file() {
        let config = read(
            r#"{
                "servers": ["redis://a"],
                "pool_size": 2, "drift_factor": 0.02, "max_retry": 5,
                "retry_interval_base": "30ms", "retry_interval_max": "1s",
                "reconnection_interval_base": "40ms", "reconnection_interval_max": "2s",
                "ttl": "1m 30s", "server_deadline": "20ms", "key_prefix": "app:",
                "label": "me", "ring": "ketama", "max_waiters": 7, "max_readers": 9,
                "safety": "guarded", "max_ttl": "2m", "epoch": 3, "fleet": "eu", "durable": true,
                "wake_up": "poll", "max_clock_skew": "40ms", "own_thread": true,
                "checks": { "eviction": "warn", "persistence": "refuse" }
            }"#,
        )
        .unwrap();
        assert_all_set(&config);
    }

    #[test]
    fn a_setting_that_is_left_out_has_its_default() {
        let config =
            read(r#"{ "key_prefix": "", "servers": ["redis://a"], "retry_interval_max": "60ms" }"#)
                .unwrap();
        let default = Config::servers(["redis://a"]).key_prefix("").label(config.label());

        let default = default.retry_interval(Duration::from_millis(50), Duration::from_millis(60));
        let default = default.build().unwrap();
        assert_eq!(config.ttl(), default.ttl());
        assert_eq!(config.retry_interval(), default.retry_interval());
        assert_eq!(config.server_deadline(), default.server_deadline());

        let config =
            read(r#"{ "key_prefix": "", "servers": ["redis://a"], "max_ttl": "2s" }"#).unwrap();
        assert_eq!(config.ttl(), Duration::from_secs(2));
    }

    #[test]
    fn a_value_in_a_file_is_read_in_the_spelling_of_a_variable() {
        let config = read(
            r#"{
                "servers": [{
                    "host": "'a' ", "port": "7_000", "database": "1", "ssl": "Yes", "auth": "\"$a\"\r\n"
                }],
                "ttl": "\"5s\"", "safety": "PLAIN", "durable": 1, "epoch": "3", "max_waiters": 7.0,
                "key_prefix": "\"shop:\""
            }"#,
        )
        .unwrap();

        assert_eq!(addresses(&config), [["a:7000/1"]]);
        let server = &config.groups[0].servers()[0];
        assert_eq!(login(server), Some((None, "\"$a\"".to_owned())));
        assert!(server.tls.is_some());
        assert!(config.durable());
        assert_eq!(config.ttl(), Duration::from_secs(5));
        assert_eq!(config.safety(), Safety::Plain);
        assert_eq!(config.epoch(), 3);
        assert_eq!(config.max_waiters(), 7);
        assert_eq!(config.key_prefix(), b"shop:");
    }

    #[test]
    fn an_unknown_field_is_refused_even_if_its_value_is_malformed() {
        let refused = read("{\n\"tll\": no JSON").unwrap_err();
        assert!(refused.starts_with("tll = ***: no setting has this name"), "{refused}");
    }

    #[test]
    fn a_file_can_have_the_groups_before_a_resharding() {
        let config = read(
            r#"{ "key_prefix": "", "cluster": [["redis://a"], ["redis://b"]], "previous": [["redis://a"]], "epoch": 1 }"#,
        );
        let config = config.unwrap();
        assert_eq!(config.previous().collect::<Vec<_>>(), [("a:6379/0", vec!["a:6379/0"])]);
    }

    #[test]
    fn a_file_is_refused_with_the_error_of_the_builder() {
        for (json, error) in [
            (r#"{}"#, "servers = (not given): give a list of servers"),
            (r#"{ "servers": ["redis://a"], "cluster": [] }"#, "cluster = (given with servers)"),
            (r#"{ "servers": ["redis://a", "redis://b"] }"#, "servers = 2 servers: an even number"),
            (r#"{ "servers": ["redis://u:s3cret@a/x"] }"#, "servers[0] = redis://***: "),
            (r#"{ "servers": ["redis://a"], "ttl": "1ms" }"#, "ttl = 1ms: nothing is left"),
            (r#"{ "cluster": [[{ "host": "" }]] }"#, "cluster[0].servers[0] = (empty): it is not"),
            (
                r#"{ "servers": [{ "port": 1 }] }"#,
                "servers[0] = (no address): give either a host, or",
            ),
            (
                r#"{ "servers": [{ "host": "a", "primary": "b", "sentinels": [] }] }"#,
                "servers[0] = (no address): give either a host, or",
            ),
            (
                r#"{ "servers": [{ "primary": "b", "sentinels": ["x@s3cret"] }] }"#,
                "servers[0] = ***: sentinels[0] of b: it is not a URL",
            ),
        ] {
            let refused = read(json).unwrap_err();
            assert!(refused.starts_with(error), "{refused}");
        }
    }

    #[test]
    fn the_error_of_an_unknown_field_or_type_does_not_repeat_secrets() {
        for (json, error) in [
            (
                r#"{ "servers": ["redis://a"], "tll": "s3cret" }"#,
                "tll = ***: no setting has this name: did you mean ttl?",
            ),
            (
                r#"{ "servers": ["redis://a"], "ttl": "redis://:s3cret@a" }"#,
                "ttl = ***: write a time",
            ),
            (
                r#"{ "servers": ["redis://a"], "ttl": ["s3cret"] }"#,
                "ttl = ***: write a time with its unit",
            ),
            (
                r#"{ "servers": ["redis://a"], "epoch": 1, "epoch": 2 }"#,
                "epoch = ***: this field is given twice",
            ),
            (
                r#"{ "servers": ["redis://a"], "checks": { "rule": "warn" } }"#,
                "checks.rule = ***: no setting has this name: did you mean checks.role?",
            ),
            (
                r#"{ "servers": [{ "host": "a", "password": "s3cret" }] }"#,
                "servers[0].password = ***: there is no such field: write one of host, primary, sentinels, port, \
                 ssl, username, auth, ",
            ),
            (
                r#"{ "cluster": [{ "name": "a", "server": [] }] }"#,
                "cluster[0].server = ***: there is no such field: write one of name, servers",
            ),
            (r#""redis://:s3cret@a""#, "expected the settings of a lock service"),
            (r#"7373"#, "expected the settings of a lock service"),
            (r#"{ "redis://:s3cret@a": 1 }"#, "*** = ***: no setting has this name"),
            (r#"{ "servers": 7373 }"#, "servers = ***: write a list of servers"),
            (r#"{ "cluster": 7373 }"#, "cluster = ***: write a list of groups"),
            (
                r#"{ "cluster": ["redis://:s3cret@a"] }"#,
                "cluster[0] = ***: write a list of servers",
            ),
            (r#"{ "cluster": [{ "servers": ["redis://a"] }] }"#, "cluster[0].name = (not given): "),
            (
                r#"{ "servers": [["redis://:s3cret@a"]] }"#,
                "servers[0] = ***: write the URL of a server",
            ),
            (
                r#"{ "servers": [{ "host": "a", "auth": 7373 }] }"#,
                "servers[0].auth = ***: write a string in quotes",
            ),
            (
                r#"{ "servers": [{ "host": "a", "auth": "${REDIS_PASSWORD}" }] }"#,
                "servers[0].auth = ***: this looks like a variable that was not expanded",
            ),
            (
                r#"{ "servers": [{ "host": "a", "port": "s3cret" }] }"#,
                "servers[0].port = ***: write a port",
            ),
            (
                r#"{ "servers": [{ "host": "a", "port": 737373 }] }"#,
                "servers[0].port = ***: write a port",
            ),
            (
                r#"{ "servers": [{ "host": "a", "database": "s3cret" }] }"#,
                "servers[0].database = ***: write the number",
            ),
            (
                r#"{ "servers": [{ "host": "a", "ssl": "s3cret" }] }"#,
                "servers[0].ssl = ***: write true or false",
            ),
            (r#"{ "servers": [7373] }"#, "servers[0] = ***: write the URL of a server"),
            (r#"{ "servers": [-7373] }"#, "servers[0] = ***: write the URL of a server"),
            (r#"{ "servers": [73.73] }"#, "servers[0] = ***: write the URL of a server"),
            (r#"{ "servers": [true] }"#, "servers[0] = ***: write the URL of a server"),
            (r#"{ "servers": ["redis://a"], "ring": "md5" }"#, "ring = md5: write xxh3 or ketama"),
            (
                r#"{ "servers": ["redis://a"], "key_prefix": 1.10 }"#,
                "key_prefix = (a number): write a string in quotes",
            ),
            (r#"{ "servers": ["redis://a"], "epoch": -1 }"#, "epoch = -1: write a whole number"),
        ] {
            let refused = read(json).unwrap_err();
            assert!(refused.contains(error), "{refused}");
            for secret in ["s3cret", "7373", "73.73"] {
                assert!(!refused.contains(secret), "{refused}");
            }
        }
    }
}
