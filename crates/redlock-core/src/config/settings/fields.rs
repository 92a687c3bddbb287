//! Reads the fields of a server or a group in a configuration file.

use std::collections::BTreeMap;
use std::str::FromStr;

use super::value::Value;
use super::{is_top_level, shown};
use crate::config::{ConfigError, text};

/// The fields of one server or group. Reading a field removes it.
pub(super) struct Fields {
    /// The name of the server or group, such as `servers[0]`.
    path: String,
    values: BTreeMap<String, Value>,
}

impl Fields {
    pub(super) fn new(
        path: &str,
        fields: Vec<(String, Value)>,
        known: &[&str],
    ) -> Result<Self, ConfigError> {
        let mut values = BTreeMap::new();
        for (name, value) in fields {
            let field = |name: &str| format!("{path}.{name}");
            if !known.contains(&name.as_str()) {
                return Err(wrong(shown(&field(&name)), fix_for_unknown(&name, known)));
            }
            if values.contains_key(&name) {
                return Err(twice(field(&name)));
            }
            values.insert(name, value);
        }
        values.retain(|_, value| !matches!(value, Value::Missing));
        Ok(Self { path: path.into(), values })
    }

    pub(super) fn take(&mut self, name: &str) -> Option<Value> {
        self.values.remove(name)
    }

    pub(super) fn text(&mut self, name: &str) -> Result<Option<String>, ConfigError> {
        let Some(text) = self.exact(name)? else { return Ok(None) };
        match text::value(&text) {
            Ok(value) => Ok(Some(value.into())),
            Err(flaw) => Err(self.wrong(name, flaw.fix())),
        }
    }

    /// Takes a user name or a password. Unlike in other strings, quotes and spaces are kept,
    /// because a secret may contain any characters. Only a value that is entirely an unexpanded
    /// variable is rejected.
    pub(super) fn secret(&mut self, name: &str) -> Result<Option<String>, ConfigError> {
        let text = self.exact(name)?;
        if text.as_deref().is_some_and(text::is_variable) {
            return Err(self.wrong(name, text::Flaw::Variable.fix_in_server()));
        }
        Ok(text.map(|text| text::secret(&text).into()))
    }

    pub(super) fn number<N: FromStr>(
        &mut self,
        name: &str,
        fix: &str,
    ) -> Result<Option<N>, ConfigError> {
        self.parsed(name, fix, |text| text::number(text).parse().ok())
    }

    pub(super) fn flag(&mut self, name: &str) -> Result<Option<bool>, ConfigError> {
        self.parsed(name, "write true or false", text::flag)
    }

    /// Parses the field from its text, so that a quoted number or flag works too. Some
    /// deserializers deliver every value as a string.
    fn parsed<T>(
        &mut self,
        name: &str,
        fix: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, ConfigError> {
        let Some(value) = self.take(name) else { return Ok(None) };
        let text = value.into_text();
        let value = text.as_deref().and_then(|text| parse(text::value(text).ok()?));
        value.map(Some).ok_or_else(|| self.wrong(name, fix))
    }

    /// Takes a field that must be a string. A number is rejected, because parsing may have changed
    /// it, for example from `1.10` to `1.1`.
    fn exact(&mut self, name: &str) -> Result<Option<String>, ConfigError> {
        match self.take(name) {
            None => Ok(None),
            Some(Value::Text(text)) => Ok(Some(text)),
            Some(_) => Err(self.wrong(name, "write a string in quotes")),
        }
    }

    fn wrong(&self, name: &str, fix: &str) -> ConfigError {
        wrong(format!("{}.{name}", self.path), fix)
    }
}

fn fix_for_unknown(name: &str, known: &[&str]) -> String {
    // The user has probably appended a top-level setting to the end of the file. In TOML, such a
    // line belongs to the last table, which is this server or group.
    if is_top_level(name) {
        return "this setting belongs to the top level: in TOML, move it to the start of the file"
            .into();
    }
    format!("there is no such field: write one of {}", known.join(", "))
}

/// The error for a value of the wrong type. It hides the value, which may be a misplaced password.
pub(super) fn wrong(field: impl Into<String>, fix: impl Into<String>) -> ConfigError {
    ConfigError::new(field, "***", fix)
}

pub(super) fn not_given(field: impl Into<String>, fix: &str) -> ConfigError {
    ConfigError::new(field, "(not given)", fix)
}

pub(super) fn twice(field: impl Into<String>) -> ConfigError {
    ConfigError::new(field, "***", "this field is given twice: leave one of them out")
}
