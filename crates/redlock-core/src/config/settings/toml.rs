//! Configuration files in TOML.

use std::path::Path;
use std::time::Duration;

use ::toml::Deserializer;
use ::toml::de::{DeTable, DeValue};

use super::SERVER_DEADLINE;
use super::file::{Refusal, read};
use crate::config::server::read_file;
use crate::config::{Config, ConfigBuilder, ConfigError};

impl Config {
    /// Reads a [configuration file](#configuration-files) in TOML, and no environment variable.
    /// `redlock --config FILE` reads the same file.
    ///
    /// ```no_run
    /// use redlock_core::{Config, Redlock};
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let redlock = Redlock::connect(Config::from_file("/etc/shop/locks.toml")?).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// [`ConfigError`] with the field, its value, a fix and the line number. It never quotes the
    /// line, which may contain a password.
    #[cfg_attr(docsrs, doc(cfg(feature = "toml")))]
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self, ConfigError> {
        ConfigFile::read(path.as_ref()).map(|file| file.config)
    }
}

/// A valid configuration file, for the `redlock` CLI, which has its own default server deadline.
#[derive(Debug)]
pub struct ConfigFile {
    builder: ConfigBuilder,
    config: Config,
    has_key_prefix: bool,
}

impl ConfigFile {
    /// Reads and checks the file.
    ///
    /// # Errors
    ///
    /// The errors of [`Config::from_file`].
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        Self::read_or(path, None)
    }

    /// Like [`read`](Self::read), but a file without a key prefix gets `default_prefix`.
    ///
    /// # Errors
    ///
    /// The errors of [`Config::from_file`].
    pub fn read_or(path: &Path, default_prefix: Option<&str>) -> Result<Self, ConfigError> {
        let shown = path.display().to_string();
        let content = read_file(path).map_err(|fix| ConfigError::new("file", "(not read)", fix))?;
        let text = String::from_utf8(content)
            .map_err(|_| ConfigError::new("file", &shown, "it is not UTF-8: save it as UTF-8"))?;
        let malformed = |error: &::toml::de::Error| {
            let line = error.span().map_or(1, |span| line_at(&text, span.start));
            let fix = format!("it is not valid TOML: {}", error.message());
            ConfigError::new("file", format_args!("{shown}, line {line}"), fix)
        };
        let document = DeTable::parse(&text).map_err(|error| malformed(&error))?;
        let file = read(Deserializer::from(document.clone())).and_then(|mut builder| {
            let has_key_prefix = builder.key_prefix.is_some();
            builder.key_prefix = builder.key_prefix.or_else(|| default_prefix.map(Into::into));
            let config = builder.clone().build().map_err(Refusal::Setting)?;
            Ok(Self { builder, config, has_key_prefix })
        });
        file.map_err(|refusal| match refusal {
            Refusal::Format(error) => malformed(&error),
            Refusal::Setting(error) => {
                let start = position(document.into_inner(), error.field());
                match start.map(|start| line_at(&text, start)) {
                    Some(line) => error.at(format_args!("line {line} of {shown}")),
                    None => error.at(&shown),
                }
            }
        })
    }

    /// Returns whether the file chooses a key prefix, which may be the empty one.
    #[must_use]
    pub const fn has_key_prefix(&self) -> bool {
        self.has_key_prefix
    }

    /// Returns the configuration with a server deadline: `written`, or else that of the file, or
    /// else what `default` returns for the file's TTL.
    ///
    /// # Errors
    ///
    /// [`ConfigError`] if `written` is not a time, or if the deadline does not fit into the TTL.
    pub fn with_deadline(
        &self,
        written: Option<&str>,
        default: impl FnOnce(Duration) -> Duration,
    ) -> Result<Config, ConfigError> {
        let builder = self.builder.clone();
        if let Some(written) = written {
            return SERVER_DEADLINE.set(builder, written)?.build();
        }
        let deadline = builder.server_deadline.unwrap_or_else(|| default(self.config.ttl()));
        builder.server_deadline(deadline).build()
    }

    /// Returns the names of the variables that are set, and that [`Config::from_env`] would read.
    #[must_use]
    pub fn ignored_variables() -> Vec<String> {
        Config::variables_with_values()
    }
}

fn line_at(text: &str, position: usize) -> usize {
    let before = text.as_bytes().iter().take(position);
    1 + before.filter(|byte| **byte == b'\n').count()
}

/// The byte offset of a field such as `cluster[1].servers[0].port` in the file. If the field is
/// missing, the offset of its nearest parent.
fn position(document: DeTable<'_>, field: &str) -> Option<usize> {
    let mut value = DeValue::Table(document);
    let mut position = None;
    for part in field.split(['.', '[', ']']).filter(|part| !part.is_empty()) {
        let found = match value {
            DeValue::Array(list) => match part.parse() {
                Ok(at) => list.into_iter().nth(at),
                // An unnamed group is a bare list, so skip the part `servers` of the path.
                Err(_) => {
                    value = DeValue::Array(list);
                    continue;
                }
            },
            DeValue::Table(fields) => {
                // Match by prefix, because an error about `retry_interval` concerns the
                // `retry_interval_base` and `retry_interval_max` fields. The shortest match is
                // used.
                let mut fields: Vec<_> = fields
                    .into_iter()
                    .filter(|(name, _)| name.get_ref().starts_with(part))
                    .collect();
                fields.sort_by_key(|(name, _)| name.get_ref().len());
                fields.into_iter().next().map(|(_, value)| value)
            }
            _ => None,
        };
        let Some(found) = found else { break };
        position = Some(found.span().start);
        value = found.into_inner();
    }
    position
}
