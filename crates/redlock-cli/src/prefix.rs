//! The key prefix of an answer. A command without the prefix of the services looks at other keys than they do.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use redlock_core::{Config, KeyReader, Safety};
use serde_json::json;

use crate::failure::Failure;
use crate::report::{Report, printable};

/// The most prefixes that a notice lists.
const MOST_LISTED: usize = 8;

/// The key prefix of this command, and what the servers know of it.
#[derive(Debug)]
pub(crate) struct Prefix {
    own: Vec<u8>,
    /// `None` if no server has answered, and in the plain mode, which leaves no trace.
    is_used: Option<bool>,
    /// The prefixes that the servers have. They are only searched if this one is unused.
    pub(crate) others: BTreeSet<Vec<u8>>,
}

impl Prefix {
    /// Asks the servers. A process that may write leaves a trace of its prefix, so this has to come first.
    pub(crate) async fn look_up(config: &Config) -> Self {
        let mut prefix =
            Self { own: config.key_prefix().into(), is_used: None, others: BTreeSet::new() };
        if config.safety() != Safety::Guarded {
            return prefix;
        }
        let mut servers: Vec<_> =
            KeyReader::connect(config).await.into_iter().flatten().flatten().collect();
        let known = join_all(servers.iter_mut().map(|server| server.knows_prefix(config))).await;
        prefix.is_used = known.into_iter().flatten().max();
        if prefix.is_used == Some(false) {
            let found = join_all(servers.into_iter().map(|server| server.prefixes(config))).await;
            prefix.others = found.into_iter().flatten().filter(|one| *one != prefix.own).collect();
        }
        prefix
    }

    /// Adds the prefix to the conclusion of a report, which is its last line without an indent, or to a failure.
    pub(crate) fn add_to(&self, answer: Result<Report, Failure>) -> Result<Report, Failure> {
        let name = format!(" ({})", self.name());
        let mut report = answer.map_err(|mut failure| {
            failure.message = format!("{}{}{name}", self.notice(), failure.message);
            failure
        })?;
        let mut lines: Vec<String> = report.text.lines().map(Into::into).collect();
        if let Some(conclusion) = lines.iter_mut().rfind(|line| !line.starts_with("  ")) {
            *conclusion += &name;
        }
        report.text = self.notice() + &lines.join("\n");
        let others: Vec<_> = self.others.iter().map(|one| String::from_utf8_lossy(one)).collect();
        report.json["key_prefix"] = json!(String::from_utf8_lossy(&self.own));
        report.json["key_prefix_used"] = json!(self.is_used);
        report.json["other_key_prefixes"] = json!(others);
        Ok(report)
    }

    pub(crate) fn name(&self) -> String {
        match self.own.is_empty() {
            true => "no key prefix".into(),
            false => format!("key prefix {}", quoted(&self.own)),
        }
    }

    /// A whole line if the prefix is unused, and otherwise empty.
    pub(crate) fn notice(&self) -> String {
        if self.is_used != Some(false) {
            return String::new();
        }
        let unused = match self.own.is_empty() {
            true => "No service has used these servers without a key prefix".into(),
            false => format!("No service has used these servers with the {}", self.name()),
        };
        let listed: Vec<_> = self.others.iter().take(MOST_LISTED).map(|one| quoted(one)).collect();
        let more = if self.others.len() > MOST_LISTED { " and more" } else { "" };
        match listed.is_empty() {
            true => format!("{unused} in the default mode, or they have lost their data since.\n"),
            false => format!(
                "{unused}. They have {}{more}: set REDLOCK_KEY_PREFIX as in your services.\n",
                listed.join(", ")
            ),
        }
    }
}

fn quoted(prefix: &[u8]) -> String {
    format!("\"{}\"", printable(&String::from_utf8_lossy(prefix)))
}
