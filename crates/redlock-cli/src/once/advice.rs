//! The commands with which an operator settles an interrupted key.
//!
//! They are pasted into a shell that lacks the variables of the crontab, so they repeat all settings
//! of this start. A setting that may have a password is read from the operator's variable instead.

use std::env;

use jiff::Timestamp;
use redlock_core::Config;
use tower_redlock::__private::id_of_call;

use crate::records::{StoreOptions, VARIABLE};
use crate::report::printable;
use crate::servers::Servers;

/// The parts of a `redlock records settle` for one key.
pub(super) struct SettleCommands {
    /// The command up to the word `settle`.
    settle: String,
    /// The arguments that name the record.
    record: String,
    /// The variables whose values are left out.
    hidden: Vec<String>,
}

impl SettleCommands {
    pub(super) fn new(
        (name, key): (&str, &str),
        servers: &Servers,
        config: &Config,
        store: &StoreOptions,
    ) -> Self {
        let (mut variables, mut options) = servers.for_another_shell(config);
        // An empty value is kept, because the operator's shell may name another store.
        variables.insert(VARIABLE.into(), store.url());
        if let Some(prefix) = store.prefix() {
            options.push(format!("--store-prefix={prefix}"));
        }

        let mut words = Vec::new();
        let mut hidden = Vec::new();
        for (variable, value) in variables {
            if may_have_password(&value) {
                words.push(format!("{variable}=\"${{{variable}:?}}\""));
                hidden.push(variable);
            } else {
                words.push(format!("{variable}={}", quoted(&value)));
            }
        }
        let program = env::args_os().next().unwrap_or_else(|| "redlock".into());
        words.push(quoted(&program.to_string_lossy()));
        words.push("records".into());
        words.extend(options.iter().map(|option| quoted(option)));
        words.push("settle".into());
        Self { settle: words.join(" "), record: record_arguments(name, key), hidden }
    }

    /// The advice for a job whose outcome is unknown, and whose run has ended at `end`. With that
    /// time, `--not-done` refuses a later run, of which the reader of this message knows nothing.
    pub(super) fn for_both_outcomes(&self, end: Timestamp) -> String {
        let Self { settle, record, .. } = self;
        format!(
            "Find out what the job has done. If its work is complete, or you have completed it:\n  \
             {settle} --done {record}\n\
             If it may run again from its beginning, and nothing that it has sent to a server is \
             still under way:\n  \
             {settle} --not-done --older-than {end:.0} {record}{}",
            self.note_on_passwords()
        )
    }

    /// The advice for a job that has succeeded.
    pub(super) fn done(&self) -> String {
        let Self { settle, record, .. } = self;
        format!(
            "When the store works again:\n  {settle} --done {record}{}",
            self.note_on_passwords()
        )
    }

    fn note_on_passwords(&self) -> String {
        if self.hidden.is_empty() {
            return String::new();
        }
        format!(
            "\nPasswords are not shown, so first set {} as for this job.",
            self.hidden.join(" and ")
        )
    }
}

/// Names the record by its id if a message or the parser of arguments would change its name or key.
fn record_arguments(name: &str, key: &str) -> String {
    let is_changed = |word: &str| word == "--" || printable(word) != word;
    if is_changed(name) || is_changed(key) {
        return id_of_call(name, key).to_string();
    }
    format!("--once {} {}", quoted(name), quoted(key))
}

/// Whether a URL, or a list of URLs, has a password in a login or in a parameter.
fn may_have_password(value: &str) -> bool {
    let has_login = |url: &str| url.rsplit_once('@').is_some_and(|(login, _)| login.contains(':'));
    let has_parameter = value.split(['?', '&']).skip(1).any(|parameter| {
        let name = parameter.split('=').next().unwrap_or_default().to_ascii_lowercase();
        // A percent sign may hide a letter of the name.
        name.contains('%') || (name.contains("pass") && !name.ends_with("_file"))
    });
    value.split("://").any(has_login) || has_parameter
}

/// Quotes a word for a POSIX shell, unless that is not needed.
fn quoted(word: &str) -> String {
    let is_plain = |one: char| one.is_ascii_alphanumeric() || "+,-./:=@_".contains(one);
    if word.chars().all(is_plain) {
        return word.into();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_shown_only_if_it_has_no_password() {
        for url in [
            "redis://:secret@a",
            "redis://a,redis://app:secret@b:6379",
            "postgres://app:se@cr/et@db/jobs",
            "postgres://db/jobs?sslmode=require&password=secret",
            "postgres://db/jobs?%70assword=secret",
            "unix:///run/redis.sock?PASS=secret",
            "redis+sentinel://a/main?sentinel_password=secret",
        ] {
            assert!(may_have_password(url), "{url}");
        }
        for url in [
            "redis://a:6379,redis://locker@b:6379",
            "redis://locker@a?password_file=/run/locks/password",
            "postgres://jobs@db:5432/jobs?sslmode=require",
        ] {
            assert!(!may_have_password(url), "{url}");
        }
    }
}
