//! Logs a warning if a quarantine continues although its time is up, for example because too few
//! servers of its group answer. The server's state does not change in that case, so nothing else
//! would be logged.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::group::Group;
use crate::quarantine::report::Quarantine;
use crate::tasks::reporter;

/// How long the supervisor may take to end a quarantine whose time is up, before the warning is
/// logged. This is enough for several tries, and for reconnecting to a server that has just
/// restarted.
const GRACE: Duration = Duration::from_secs(10);

/// The quarantines whose time is up, by the index of the server in its group.
#[derive(Default)]
pub(super) struct OverdueLog(HashMap<usize, Due>);

#[derive(Clone, Copy)]
struct Due {
    /// The [id](Quarantine::number) of the quarantine.
    number: u64,
    /// When to log the warning. `None` once it has been logged.
    warn_at: Option<Instant>,
}

impl OverdueLog {
    /// Logs one warning for each overdue quarantine. `quarantines` has an element for each server
    /// of `group`.
    pub(super) fn check(&mut self, group: &Group, quarantines: &[Option<&Quarantine>]) {
        let now = Instant::now();
        // If servers restart one after another, the first server's quarantine may have to wait for
        // the last one to end. So `GRACE` counts from the end of the group's longest quarantine.
        let longest_left = quarantines.iter().flatten().map(|one| one.time_left).max();
        let warn_at = now.checked_add(GRACE.saturating_add(longest_left.unwrap_or_default()));

        for (server, (node, quarantine)) in group.nodes().iter().zip(quarantines).enumerate() {
            // A quarantine counts only once the server itself has reported that no time is left. A
            // server that stopped answering before then is already logged as unavailable.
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
