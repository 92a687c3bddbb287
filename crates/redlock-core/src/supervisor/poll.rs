//! Reads the states of the servers at intervals. Without these reads, an idle process would not
//! notice a `FLUSHALL`, because that command closes no connection.
//!
//! With these reads, the quarantine begins soon after the loss, and not only with the next lock.
//! Each read also announces again how long the locks of this process last. A server that has lost
//! its data thus learns that lifetime before a process with a shorter `max_ttl` can end the
//! quarantine too early.
//!
//! Each read may also run a step of the *sweep*, which removes expired entries (copies of locks)
//! from the server record. A step covers 1,024 of its 65,536 fields, and keeps the server busy for
//! up to a few milliseconds. So the server allows only two steps per second, from all processes
//! together. While each step frees 4 KB or more, the server lifts that limit, and a process makes
//! ten steps per second.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Weak;
use std::time::Duration;

use tokio::time::sleep;

use crate::group::Group;
use crate::quarantine::state::{Report, State};
use crate::supervisor::read_states::read_states;

/// How often the states are read within the length of the shortest quarantine. Two reads are still
/// at least a second apart.
const READS: u64 = 10;

/// The time between two reads of the states, as long as each read removes many expired entries. It
/// exceeds `HURRIED_PAUSE` in `quarantine.lua`, so that the next step of the sweep is due at each
/// read.
const HURRIED_INTERVAL: Duration = Duration::from_millis(100);

/// Reads the states of a group until the future is dropped.
pub(crate) async fn poll_states(group: Weak<Group>) -> Infallible {
    let is_polled = |group: &Group| group.nodes().iter().any(|node| node.is_polled());
    let mut seconds = 0;
    // Recompute the interval each second, because a server may report a process with a shorter
    // quarantine at any time.
    while group.upgrade().is_some_and(|group| is_polled(&group)) {
        sleep(Duration::from_secs(1)).await;
        seconds += 1;
        let interval = |group: &Group| group.states().shortest_quarantine().as_secs() / READS;
        if group.upgrade().is_some_and(|group| seconds >= interval(&group)) {
            while read(&group).await.iter().flatten().any(sweep_hurries) {
                sleep(HURRIED_INTERVAL).await;
            }
            seconds = 0;
        }
    }
    pending().await
}

async fn read(group: &Weak<Group>) -> Vec<Option<Report>> {
    let Some(group) = group.upgrade() else { return Vec::new() };
    read_states(&group).await
}

fn sweep_hurries(report: &Report) -> bool {
    matches!(&report.state, State::Voting(incarnation) if incarnation.sweep_hurries)
}
