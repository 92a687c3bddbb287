//! Servers in quarantine, and the locks that they may have forgotten.

use std::time::Duration;

use futures_util::future::join_all;
use redlock_core::__private::{KeyReader, ServerFacts};
use redlock_core::Config;
use redlock_core::config::Safety;
use redlock_core::status::{ServerAnswer, ServerReport};

use crate::report::print_message;

pub(crate) fn is_quarantined(server: &ServerReport) -> bool {
    matches!(server.answer, ServerAnswer::Quarantined { .. })
}

/// Prints a warning if a majority of a group is in quarantine. A key that is missing there may
/// still have a holder.
pub(crate) async fn warn_of_forgotten_locks(config: &Config) {
    let has_forgotten = |group: &Vec<Option<ServerFacts>>| {
        group.iter().flatten().filter(|facts| facts.is_quarantined).count() > group.len() / 2
    };
    if config.safety() == Safety::Guarded && facts(config).await.iter().any(has_forgotten) {
        print_message(
            "the servers are in quarantine, and may have forgotten locks whose holders still work: \
             run `redlock doctor`",
        );
    }
}

/// The longest lifetime that a lock of a connected process can have.
pub(crate) async fn longest_lock(config: &Config) -> Duration {
    let facts = facts(config).await.into_iter().flatten().flatten();
    facts.map(|facts| facts.longest_lock).max().unwrap_or_else(|| config.max_ttl())
}

/// The facts of each server, by group. `None` for a server that does not answer.
async fn facts(config: &Config) -> Vec<Vec<Option<ServerFacts>>> {
    let describe = async |server: Result<KeyReader, _>| server.ok()?.describe(config).await.ok();
    let groups = KeyReader::connect(config).await.into_iter();
    join_all(groups.map(|group| join_all(group.into_iter().map(describe)))).await
}
