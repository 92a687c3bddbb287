//! The idempotency records on a lock server, as `RedisRecords` judges them.

use std::time::Duration;

use redlock_core::{Config, ServerFacts};
use serde_json::{Value, json};
use tokio::time::timeout;
use tower_redlock::idempotency::RedisRecords;

use crate::records::{age, unfinished};

/// The name of the size of the index of attempts among the details of a server. That size includes aliases.
pub(super) const INDEX_SIZE: &str = "unfinished records";

/// Younger requests may still be running, or be about to get their retry.
const OLD: Duration = Duration::from_secs(15 * 60);

const MOST_COUNTED: usize = 10_000;

/// The deadline for each of the two questions.
const ANSWER_WAIT: Duration = Duration::from_secs(5);

/// The number of unfinished requests, up to [`MOST_COUNTED`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Unfinished {
    all: usize,
    old: usize,
}

/// Adds the warnings of the store to the facts of a server that has records. Returns `None` if the store can't list them.
pub(super) async fn examine(
    facts: &mut ServerFacts,
    server: &str,
    config: &Config,
) -> Option<Unfinished> {
    let store = RedisRecords::on_lock_server(config, server).filter(|_| facts.has_records)?;
    facts.warnings.extend(timeout(ANSWER_WAIT, store.diagnose()).await.ok()?);
    let requests = timeout(ANSWER_WAIT, unfinished(&store, MOST_COUNTED)).await.ok()?.ok()?;
    let old = requests.iter().filter(|(_, attempt)| age(attempt) > OLD).count();
    Some(Unfinished { all: requests.len(), old })
}

/// The line about unfinished requests, if there may be any.
pub(super) fn line(unfinished: Option<Unfinished>, facts: &ServerFacts) -> Option<String> {
    let count = match unfinished {
        Some(Unfinished { all: 0, .. }) => return None,
        Some(Unfinished { all, old }) => {
            let more = if all == MOST_COUNTED { " or more" } else { "" };
            format!("{all}{more}, of which {old} began more than 15 minutes ago")
        }
        None => match &*facts.details.iter().find(|(name, _)| *name == INDEX_SIZE)?.1 {
            "0" => return None,
            size if size.parse::<u64>().is_ok() => format!("at most {size}"),
            unknown => unknown.into(),
        },
    };
    Some(format!("Unfinished requests: {count}. `redlock records list` shows them."))
}

pub(super) fn json(unfinished: Unfinished) -> Value {
    json!({ "count": unfinished.all, "older_than_15_minutes": unfinished.old })
}
