//! Warns of a quarantine that has run its time and still does not end, as when too few servers of
//! its group answer. The server's state does not change then, so nothing else would be logged.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::group::Group;
use crate::quarantine::report::Quarantine;
use crate::tasks::reporter;

/// The time that the opener gets to end a quarantine. It is enough for several tries, and for the
/// reconnection to a server that has just restarted.
const GRACE: Duration = Duration::from_secs(10);

/// The quarantines that have run their time, by the index of the server in its group.
#[derive(Default)]
pub(super) struct OverdueLog(HashMap<usize, Due>);

#[derive(Clone, Copy)]
struct Due {
    /// The [id](Quarantine::number) of the quarantine.
    number: u64,
    /// `None` after the warning.
    warn_at: Option<Instant>,
}

impl OverdueLog {
    /// Warns once of each overdue quarantine. `quarantines` has an element for each server.
    pub(super) fn check(&mut self, group: &Group, quarantines: &[Option<&Quarantine>]) {
        let now = Instant::now();
        // If servers restart one after another, the first quarantine may end only with the last.
        let longest_left = quarantines.iter().flatten().map(|one| one.time_left).max();
        let warn_at = now.checked_add(GRACE.saturating_add(longest_left.unwrap_or_default()));

        for (server, (node, quarantine)) in group.nodes().iter().zip(quarantines).enumerate() {
            // The server itself has to report that no time is left. One that has stopped answering
            // before that is logged as unavailable.
            let Some(quarantine) = quarantine.filter(|one| one.time_left.is_zero()) else {
                self.0.remove(&server);
                continue;
            };
            let new = Due { number: quarantine.number, warn_at };
            let due = self.0.entry(server).or_insert(new);
            if due.number != new.number {
                *due = new;
            }
            if due.warn_at.take_if(|warn_at| *warn_at <= now).is_some() {
                reporter::warn!(
                    server = node.address(),
                    cure = "run `redlock doctor` to see what the server waits for",
                    "the quarantine of a server is overdue"
                );
            }
        }
    }
}
