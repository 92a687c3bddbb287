//! The table of all settings by name, through which configuration files and environment variables
//! are applied to the builder.

#[cfg(feature = "serde")]
mod fields;
#[cfg(feature = "serde")]
mod file;
#[cfg(feature = "serde")]
mod servers;
#[cfg(feature = "toml")]
mod toml;
#[cfg(feature = "serde")]
mod value;

use std::fmt::Display;
use std::time::Duration;

use self::Setter::{Check, Choice, Count, Factor, Flag, Number, Prefix, Text, Time};
#[cfg(feature = "toml")]
pub use self::toml::ConfigFile;
use crate::config::{CheckPolicy, ConfigBuilder, ConfigError, Safety, ServerCheck, WakeUp, text};
use crate::protocol::ring::RingScheme;

/// A setting that has a single value. Servers and groups are lists, and are read separately.
#[derive(Debug)]
pub(super) struct Setting {
    /// The name of the setting in a file. The names of server checks begin with `checks.`.
    pub(super) name: &'static str,
    setter: Setter,
}

/// The method of the builder that applies a setting. There is one variant for each type of
/// argument.
#[derive(Debug)]
enum Setter {
    Time(fn(ConfigBuilder, Duration) -> ConfigBuilder),
    Count(fn(ConfigBuilder, usize) -> ConfigBuilder),
    Number(fn(ConfigBuilder, u32) -> ConfigBuilder),
    Factor(fn(ConfigBuilder, f64) -> ConfigBuilder),
    Flag(fn(ConfigBuilder, bool) -> ConfigBuilder),
    Text(fn(ConfigBuilder, String) -> ConfigBuilder),
    /// Sets the key prefix, and remembers how it was written before quotes were stripped.
    Prefix,
    /// Applies one of several named choices. The string lists their names for error messages.
    Choice(fn(ConfigBuilder, &str) -> Option<ConfigBuilder>, &'static str),
    Check(ServerCheck),
}

/// The top-level fields of a file that hold a list or a table, and so are not in `SETTINGS`.
#[cfg(feature = "serde")]
const LISTS: [&str; 4] = ["servers", "cluster", "previous", "checks"];

const SERVER_DEADLINE: Setting = setting("server_deadline", Time(ConfigBuilder::server_deadline));

pub(super) const SETTINGS: &[Setting] = &[
    setting("ttl", Time(ConfigBuilder::ttl)),
    setting("max_ttl", Time(ConfigBuilder::max_ttl)),
    setting("drift_factor", Factor(ConfigBuilder::drift_factor)),
    setting("max_retry", Number(ConfigBuilder::max_retry)),
    setting(
        "retry_interval_base",
        Time(|builder, base| {
            let cap = builder.settings.retry_interval.cap;
            builder.retry_interval(base, cap)
        }),
    ),
    setting(
        "retry_interval_max",
        Time(|builder, cap| {
            let base = builder.settings.retry_interval.base;
            builder.retry_interval(base, cap)
        }),
    ),
    setting(
        "reconnection_interval_base",
        Time(|builder, base| {
            let cap = builder.settings.reconnection_interval.cap;
            builder.reconnection_interval(base, cap)
        }),
    ),
    setting(
        "reconnection_interval_max",
        Time(|builder, cap| {
            let base = builder.settings.reconnection_interval.base;
            builder.reconnection_interval(base, cap)
        }),
    ),
    SERVER_DEADLINE,
    setting("pool_size", Count(ConfigBuilder::pool_size)),
    setting("key_prefix", Prefix),
    setting("label", Text(ConfigBuilder::label)),
    setting("ring", Choice(ring, "xxh3 or ketama")),
    setting("max_waiters", Count(ConfigBuilder::max_waiters)),
    setting("max_readers", Number(ConfigBuilder::max_readers)),
    setting("wake_up", Choice(wake_up, "push or poll")),
    setting("safety", Choice(safety, "guarded or plain")),
    setting("epoch", Number(ConfigBuilder::epoch)),
    setting("fleet", Text(ConfigBuilder::fleet)),
    setting("durable", Flag(ConfigBuilder::durable)),
    setting("max_clock_skew", Time(ConfigBuilder::max_clock_skew)),
    setting("own_thread", Flag(ConfigBuilder::own_thread)),
    policy_of(ServerCheck::Role),
    policy_of(ServerCheck::Identity),
    policy_of(ServerCheck::Mode),
    policy_of(ServerCheck::Eviction),
    policy_of(ServerCheck::Version),
    policy_of(ServerCheck::Persistence),
];

const fn setting(name: &'static str, setter: Setter) -> Setting {
    Setting { name, setter }
}

const fn policy_of(check: ServerCheck) -> Setting {
    setting(check.field(), Check(check))
}

/// Finds a setting by its name in a file.
#[cfg(feature = "serde")]
fn named(name: &str) -> Option<&'static Setting> {
    SETTINGS.iter().find(|setting| setting.name == name)
}

/// True if a file may have this field at its top level.
#[cfg(feature = "serde")]
fn is_top_level(name: &str) -> bool {
    LISTS.contains(&name) || named(name).is_some()
}

fn ring(builder: ConfigBuilder, scheme: &str) -> Option<ConfigBuilder> {
    match scheme {
        "xxh3" => Some(builder.ring(RingScheme::Xxh3)),
        "ketama" => Some(builder.ring(RingScheme::Ketama)),
        _ => None,
    }
}

fn wake_up(builder: ConfigBuilder, wake_up: &str) -> Option<ConfigBuilder> {
    match wake_up {
        "push" => Some(builder.wake_up(WakeUp::Push)),
        "poll" => Some(builder.wake_up(WakeUp::Poll)),
        _ => None,
    }
}

fn safety(builder: ConfigBuilder, safety: &str) -> Option<ConfigBuilder> {
    match safety {
        "guarded" => Some(builder.safety(Safety::Guarded)),
        "plain" => Some(builder.safety(Safety::Plain)),
        _ => None,
    }
}

fn check(builder: ConfigBuilder, check: ServerCheck, policy: &str) -> Option<ConfigBuilder> {
    match policy {
        "refuse" => Some(builder.check(check, CheckPolicy::Refuse)),
        "warn" => Some(builder.check(check, CheckPolicy::Warn)),
        "ignore" => Some(builder.check(check, CheckPolicy::Ignore)),
        _ => None,
    }
}

impl Setting {
    #[cfg(test)]
    pub(super) fn has_choices(&self) -> bool {
        matches!(self.setter, Choice(..) | Check(_))
    }

    #[cfg(feature = "serde")]
    fn is_text(&self) -> bool {
        matches!(self.setter, Text(_) | Prefix)
    }

    /// Parses the value and calls the method of the builder.
    pub(super) fn set(
        &self,
        builder: ConfigBuilder,
        written: &str,
    ) -> Result<ConfigBuilder, ConfigError> {
        let refused = |fix| ConfigError::new(self.name, shown(written), fix);
        let value = text::value(written).map_err(|flaw| refused(flaw.fix()))?;
        let choice = || value.to_ascii_lowercase();
        let number = || text::number(value);
        let set = match &self.setter {
            Time(set) => Some(set(builder, text::time(value).map_err(refused)?)),
            Count(set) => number().parse().ok().map(|count| set(builder, count)),
            Number(set) => number().parse().ok().map(|number| set(builder, number)),
            Factor(set) => number().parse().ok().map(|factor| set(builder, factor)),
            Flag(set) => text::flag(value).map(|flag| set(builder, flag)),
            Text(set) => Some(set(builder, value.to_owned())),
            Prefix => {
                let mut builder = builder.key_prefix(value);
                builder.written_prefix = (written != value).then(|| written.into());
                Some(builder)
            }
            Choice(set, _) => set(builder, &choice()),
            Check(server_check) => check(builder, *server_check, &choice()),
        };
        set.ok_or_else(|| self.unusable(shown(value)))
    }

    /// Returns the error for a value that does not have the type of this setting.
    pub(super) fn unusable(&self, value: impl Display) -> ConfigError {
        let expected = match &self.setter {
            Time(_) => "a time with its unit, such as 10s or 500ms",
            Count(_) | Number(_) => "a whole number, such as 3",
            Factor(_) => "a number, such as 0.01",
            Flag(_) => "true or false",
            Text(_) | Prefix => "a string in quotes",
            Choice(_, choices) => choices,
            Check(_) => "refuse, warn or ignore",
        };
        ConfigError::new(self.name, value, format!("write {expected}"))
    }
}

/// Returns the value in a form that an error may show. Anything like a URL is hidden, because a URL
/// with a password may have been put into the wrong setting.
pub(super) fn shown(value: &str) -> String {
    match value {
        "" => "(empty)".into(),
        url if url.contains(['@', '/']) => "***".into(),
        value => value.chars().take(64).flat_map(char::escape_debug).collect(),
    }
}

/// Returns the error for an unknown setting. The error suggests a similar name from `known`, or
/// gives `hint` if no name is similar. It hides the value, which may be a password. It also hides a
/// name that looks like a URL, because a misplaced colon in a file can turn a URL with a password
/// into the name of a field.
pub(super) fn unknown(name: &str, known: impl Iterator<Item = String>, hint: &str) -> ConfigError {
    let name = shown(name);
    let fix = match similar(&name, known) {
        Some(meant) => format!("no setting has this name: did you mean {meant}?"),
        None => format!("no setting has this name: {hint}"),
    };
    ConfigError::new(&name, "***", fix)
}

/// Finds the known name that the user probably meant. It prefers a name with the same ending, such
/// as `REDLOCK_KEY_PREFIX` for `REDLOCK_PREFIX`. Otherwise it returns the name with the smallest
/// edit distance, provided that at most half of the characters differ.
fn similar(name: &str, known: impl Iterator<Item = String>) -> Option<String> {
    let known: Vec<String> = known.collect();
    let own = name.trim_prefix("REDLOCK_");
    let distance = |known: &&String| strsim::damerau_levenshtein(name, known);
    let longer = known.iter().find(|known| own.len() > 3 && known.ends_with(own));
    let nearest = known.iter().min_by_key(distance);
    let nearest = nearest.filter(|nearest| 2 * distance(nearest) <= own.chars().count());
    longer.or(nearest).cloned()
}
