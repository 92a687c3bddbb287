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
    /// Reads a [configuration file](#configuration-files) in TOML. Environment variables are
    /// ignored. The CLI reads the same file with `redlock --config FILE`.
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
    /// [`ConfigError`] if the file can't be read or is invalid. The error names the field, its
    /// value and the line number, and says how to correct the value. It never quotes the line,
    /// which may contain a password.
    #[cfg_attr(docsrs, doc(cfg(feature = "toml")))]
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self, ConfigError> {
        ConfigFile::read(path.as_ref()).map(|file| file.config)
    }
}

/// A validated configuration file, for the `redlock` CLI. It keeps the builder, so that the CLI can
/// apply its own default for `server_deadline`.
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

    /// Returns `true` if the file sets `key_prefix`, even to the empty string.
    #[must_use]
    pub const fn has_key_prefix(&self) -> bool {
        self.has_key_prefix
    }

    /// Returns the configuration with `server_deadline` set. The deadline is `written`, the value
    /// from the command line, if there is one. Otherwise it is the deadline in the file. If the
    /// file has none either, it is the result of calling `default` with the file's TTL.
    ///
    /// # Errors
    ///
    /// [`ConfigError`] if `written` is not a duration, or if the deadline is too long for the TTL.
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

    /// Returns the names of the environment variables that are set, and that [`Config::from_env`]
    /// would read. They have no effect when the configuration comes from a file.
    #[must_use]
    pub fn ignored_variables() -> Vec<String> {
        Config::variables_with_values()
    }
}

fn line_at(text: &str, position: usize) -> usize {
    let before = text.as_bytes().iter().take(position);
    1 + before.filter(|byte| **byte == b'\n').count()
}

/// Returns the byte offset of a field such as `cluster[1].servers[0].port` in the file. If the file
/// lacks that field, returns the offset of its nearest parent.
fn position(document: DeTable<'_>, field: &str) -> Option<usize> {
    let mut value = DeValue::Table(document);
    let mut position = None;
    for part in field.split(['.', '[', ']']).filter(|part| !part.is_empty()) {
        let found = match value {
            DeValue::Array(list) => match part.parse() {
                Ok(at) => list.into_iter().nth(at),
                // An unnamed group is written as a plain list, without a `servers` field. So skip
                // the part `servers` of `field`, and stay in this list.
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
