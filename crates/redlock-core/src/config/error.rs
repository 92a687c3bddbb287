//! The error for an invalid configuration.

use std::fmt;

/// The error for an invalid setting. It names the setting, shows the invalid value, and says how to
/// correct it. It never shows a password.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    field: String,
    value: String,
    fix: String,
}

impl ConfigError {
    /// Returns the name of the invalid setting, such as `ttl` or `cluster[1].servers[0]`.
    #[must_use]
    pub fn field(&self) -> &str {
        &self.field
    }

    /// Returns the invalid value. Passwords are masked.
    #[must_use]
    pub fn value(&self) -> &str {
        &self.value
    }

    /// Returns advice on how to correct the value.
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

    /// Prefixes the advice with the part of the value that is invalid, such as
    /// `sentinels[1] of mymaster`.
    pub(crate) fn because_of(self, part: &str) -> Self {
        Self { fix: format!("{part}: {}", self.fix), ..self }
    }

    /// Appends a position in a file, such as `line 3 of locks.toml`, to the advice.
    #[cfg(feature = "toml")]
    pub(crate) fn at(self, position: impl fmt::Display) -> Self {
        Self { fix: format!("{} ({position})", self.fix), ..self }
    }

    /// Replaces the name of the setting that the error reports.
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
