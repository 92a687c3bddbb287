//! Tells the user which key prefix a command has used. A command whose prefix differs from that of
//! the services looks at other keys, so its answer would mislead.
//!
//! Applications may share servers, so the program can't know which prefix is meant. It only reports
//! what it has found.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use redlock_core::__private::KeyReader;
use redlock_core::Config;
use redlock_core::config::Safety;
use serde_json::json;

use crate::failure::Failure;
use crate::report::{Format, Report, print_message, printable};

/// The most prefixes that a notice lists.
const MAX_LISTED: usize = 8;

/// How long to search for other prefixes if no process has used the prefix of this command.
const SEARCH_TIME: Duration = Duration::from_secs(2);

/// How long to search for other prefixes if this command and other processes have the empty one.
/// The keys of all those prefixes then look like the command's own.
const SHORT_SEARCH_TIME: Duration = Duration::from_millis(200);

const WHY_NO_PREFIX_IS_KNOWN: &str =
    "Servers learn no prefixes in the plain mode, and forget them when they lose their data";

/// The key prefix of this command, and what the servers know of it.
#[derive(Debug)]
pub(crate) struct Prefix {
    own: Vec<u8>,
    /// Whether `own` is empty only because the settings choose no prefix.
    is_missing: bool,
    /// Whether any process has used this prefix. `None` if no server has answered, and in the plain
    /// mode, in which servers do not learn prefixes.
    pub(crate) is_used: Option<bool>,
    /// The other prefixes that the servers know. `look_up` searches for them only if the command's
    /// own prefix is unused or empty.
    pub(crate) others: BTreeSet<Vec<u8>>,
    /// Whether the command prepares new servers, which can't know any prefix yet.
    pub(crate) expects_new_servers: bool,
}

impl Prefix {
    /// Asks the servers which prefixes they know. Call this before the command writes, because the
    /// servers learn its prefix from the first write.
    pub(crate) async fn look_up(config: &Config) -> Self {
        let (mut prefix, servers) = Self::without_others(config).await;
        let limit = match prefix.is_used {
            Some(false) => SEARCH_TIME,
            Some(true) if prefix.own.is_empty() => SHORT_SEARCH_TIME,
            _ => return prefix,
        };
        prefix.search(servers, config, limit).await;
        prefix
    }

    /// Asks the servers for all prefixes, because the settings have none.
    pub(crate) async fn look_up_missing(config: &Config) -> Self {
        let (mut prefix, servers) = Self::without_others(config).await;
        prefix.is_missing = true;
        prefix.search(servers, config, SEARCH_TIME).await;
        prefix
    }

    async fn search(&mut self, servers: Vec<KeyReader>, config: &Config, limit: Duration) {
        let found =
            join_all(servers.into_iter().map(|server| server.prefixes(config, limit))).await;
        self.others = found.into_iter().flatten().filter(|one| *one != self.own).collect();
    }

    /// Returns whether the servers answer that no process has used the prefix. This scans no keys.
    pub(crate) async fn is_unused(config: &Config) -> bool {
        Self::without_others(config).await.0.is_used == Some(false)
    }

    /// Asks the servers only about the prefix of this command. Also returns the connections, for a
    /// search for other prefixes.
    async fn without_others(config: &Config) -> (Self, Vec<KeyReader>) {
        let mut servers = Vec::new();
        if config.safety() == Safety::Guarded {
            servers.extend(KeyReader::connect(config).await.into_iter().flatten().flatten());
        }
        let known = join_all(servers.iter_mut().map(|server| server.knows_prefix(config))).await;
        let is_used = known.into_iter().flatten().max();
        let prefix = Self {
            own: config.key_prefix().into(),
            is_missing: false,
            is_used,
            others: BTreeSet::new(),
            expects_new_servers: false,
        };
        (prefix, servers)
    }

    /// Prints a report, and appends the prefix to its conclusion, which is the last line without an
    /// indent. The message of a failure gets the prefix too.
    pub(crate) fn print(
        &self,
        answer: Result<Report, Failure>,
        format: &Format,
    ) -> Result<u8, Failure> {
        if !format.json || answer.is_err() {
            self.print_notice();
        }
        let name = format!(" ({})", self.name());
        let mut report = answer.map_err(|mut failure| {
            failure.message += &name;
            failure
        })?;
        let mut lines: Vec<String> = report.text.lines().map(Into::into).collect();
        if let Some(conclusion) = lines.iter_mut().rfind(|line| !line.starts_with("  ")) {
            *conclusion += &name;
        }
        report.text = lines.join("\n");
        let others: Vec<_> = self.others.iter().map(|one| String::from_utf8_lossy(one)).collect();
        report.json["key_prefix"] = json!(String::from_utf8_lossy(&self.own));
        report.json["key_prefix_used"] = json!(self.is_used);
        report.json["other_key_prefixes"] = json!(others);
        report.print(format)
    }

    pub(crate) fn name(&self) -> String {
        name(&self.own)
    }

    /// Prints a notice on standard error if the prefix is missing, or if the servers don't know it.
    /// The notice lists the prefixes that they know.
    pub(crate) fn print_notice(&self) {
        if self.is_missing {
            return self.print_all();
        }
        if self.is_used != Some(false) {
            return;
        }
        let others = match &*list(&self.others) {
            "" if self.expects_new_servers => return,
            "" => WHY_NO_PREFIX_IS_KNOWN.into(),
            others => format!("Other processes have used {others}"),
        };
        let (article, user) =
            if self.own.is_empty() { ("", "runs without one") } else { ("the ", "uses it") };
        print_message(&format!(
            "this command has {article}{}, but the servers know of no process that {user}. {others}",
            self.name()
        ));
    }

    fn print_all(&self) {
        let mut all = self.others.clone();
        if self.is_used == Some(true) {
            all.insert(self.own.clone());
        }
        let found = match &*list(&all) {
            "" => format!("No prefix in use was found. {WHY_NO_PREFIX_IS_KNOWN}"),
            all => format!("Key prefixes in use: {all}. Set that of your service"),
        };
        print_message(&format!(
            "the settings choose no key prefix, so the report is about locks with {}. {found}",
            self.name()
        ));
    }
}

/// Describes a prefix in a sentence.
pub(crate) fn name(prefix: &[u8]) -> String {
    if prefix.is_empty() {
        "no key prefix".into()
    } else {
        format!("key prefix {}", quoted(prefix))
    }
}

/// Lists the first prefixes in a sentence. The text is empty if there are no prefixes.
pub(crate) fn list(prefixes: &BTreeSet<Vec<u8>>) -> String {
    let listed: Vec<_> = prefixes.iter().take(MAX_LISTED).map(|one| quoted(one)).collect();
    listed.join(", ") + if prefixes.len() > MAX_LISTED { " and more" } else { "" }
}

fn quoted(prefix: &[u8]) -> String {
    format!("\"{}\"", printable(&String::from_utf8_lossy(prefix)))
}
