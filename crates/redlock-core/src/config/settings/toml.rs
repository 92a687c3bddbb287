//! Configuration files in TOML.

use std::path::Path;

use ::toml::Deserializer;
use ::toml::de::{DeTable, DeValue};

use super::file::{Refusal, read};
use crate::config::server::read_file;
use crate::config::{Config, ConfigError};

impl Config {
    /// Reads a [configuration file](#configuration-files) in TOML.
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
        let path = path.as_ref();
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
        read(Deserializer::from(document.clone())).map_err(|refusal| match refusal {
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
