//! The error for an invalid configuration.

use std::fmt;

/// The error for a setting that can't be used. It has the field, the value and a fix, and never
/// shows a password.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    field: String,
    value: String,
    fix: String,
}

impl ConfigError {
    /// Returns the setting, such as `ttl` or `cluster[1].servers[0]`.
    #[must_use]
    pub fn field(&self) -> &str {
        &self.field
    }

    /// Returns the value that can't be used. Passwords are masked.
    #[must_use]
    pub fn value(&self) -> &str {
        &self.value
    }

    /// Returns how to correct the value.
    #[must_use]
    pub fn fix(&self) -> &str {
        &self.fix
    }

    pub(crate) fn new(
        field: impl Into<String>,
        value: impl fmt::Display,
        fix: impl Into<String>,
    ) -> Self {
        Self { field: field.into(), value: value.to_string(), fix: fix.into() }
    }

    /// Adds to the error which part of the value has caused it.
    pub(crate) fn because_of(self, part: &str) -> Self {
        Self { fix: format!("{part}: {}", self.fix), ..self }
    }

    /// Adds the position in a file to the error.
    #[cfg(feature = "toml")]
    pub(crate) fn at(self, position: impl fmt::Display) -> Self {
        Self { fix: format!("{} ({position})", self.fix), ..self }
    }

    /// Makes the error name another field.
    pub(crate) fn of(self, field: impl Into<String>) -> Self {
        Self { field: field.into(), ..self }
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} = {}: {}", self.field, self.value, self.fix)
    }
}

impl std::error::Error for ConfigError {}
