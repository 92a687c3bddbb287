//! The key prefix of an answer. A command without the prefix of the services looks at other keys than they do.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use redlock_core::{Config, KeyReader, Safety};
use serde_json::json;

use crate::failure::Failure;
use crate::report::{Report, printable};

/// The most prefixes that a notice lists.
const MOST_LISTED: usize = 8;

/// The longest search for other prefixes if the prefix of this command is unused.
const SEARCH_TIME: Duration = Duration::from_secs(2);

/// The longest search if this command has no prefix, and another process had none either. That may have been a mistake too.
const SHORT_SEARCH_TIME: Duration = Duration::from_millis(200);

/// The key prefix of this command, and what the servers know of it.
#[derive(Debug)]
pub(crate) struct Prefix {
    own: Vec<u8>,
    /// `None` if no server has answered, and in the plain mode, which leaves no trace.
    pub(crate) is_used: Option<bool>,
    /// The prefixes that the servers have. They are only searched if this one is unused or empty.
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
        let limit = match prefix.is_used {
            Some(false) => SEARCH_TIME,
            Some(true) if prefix.own.is_empty() => SHORT_SEARCH_TIME,
            _ => return prefix,
        };
        let found =
            join_all(servers.into_iter().map(|server| server.prefixes(config, limit))).await;
        prefix.others = found.into_iter().flatten().filter(|one| *one != prefix.own).collect();
        prefix
    }

    /// Whether the services use only other prefixes.
    pub(crate) fn is_mistaken(&self) -> bool {
        self.is_used == Some(false) && !self.others.is_empty()
    }

    /// Adds the prefix to the conclusion of a report, which is its last line without an indent, or to a failure.
    pub(crate) fn add_to(&self, answer: Result<Report, Failure>) -> Result<Report, Failure> {
        let difference = if self.is_mistaken() { ", unlike the services" } else { "" };
        let name = format!(" ({}{difference})", self.name());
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

    /// A whole line if the prefix may not be that of the services, and otherwise empty.
    pub(crate) fn notice(&self) -> String {
        const FIX: &str = "set REDLOCK_KEY_PREFIX as in your services.\n";
        let unused = match self.own.is_empty() {
            true => "No service has used these servers without a key prefix".into(),
            false => format!("No service has used these servers with the {}", self.name()),
        };
        let listed: Vec<_> = self.others.iter().take(MOST_LISTED).map(|one| quoted(one)).collect();
        let more = if self.others.len() > MOST_LISTED { " and more" } else { "" };
        match (self.is_used == Some(false), &*listed.join(", ")) {
            (false, "") => String::new(),
            (false, others) => format!("These servers are also used with {others}{more}: {FIX}"),
            (true, "") => format!(
                "{unused} in the default mode, or they have lost their data since. If services use them, {FIX}"
            ),
            (true, others) => format!("{unused}. They have {others}{more}: {FIX}"),
        }
    }
}

fn quoted(prefix: &[u8]) -> String {
    format!("\"{}\"", printable(&String::from_utf8_lossy(prefix)))
}
