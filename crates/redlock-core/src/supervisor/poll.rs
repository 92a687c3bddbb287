//! Reads the states of the servers at intervals. Without these reads, an idle process would not
//! notice a `FLUSHALL`, because that command closes no connection.
//!
//! With these reads, the quarantine begins soon after the loss, and not only with the next lock.
//! Each read also tells the server again how long the locks of this process can last. A server that
//! has lost its data thus learns how long its quarantine has to be, before a process with a shorter
//! `max_ttl` can end the quarantine too early.
//!
//! Each read may also run a step of the *sweep*, which removes the expired eviction-proof copies of
//! locks from the server record. A step covers 1,024 of the 65,536 fields that can hold copies, and
//! keeps the server busy for up to a few milliseconds. So the server allows only two steps per
//! second, from all processes together. As long as each step frees 4 KB or more, the server relaxes
//! that limit, and a process makes ten steps per second.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Weak;
use std::time::Duration;

use tokio::time::sleep;

use crate::group::Group;
use crate::quarantine::state::{Report, State};
use crate::supervisor::read_states::read_states;

/// How many times the states are read within the length of the shortest quarantine that any process
/// uses. For example, with a quarantine of 30 s they are read every 3 s. With a quarantine below
/// 10 s, the reads are still a second apart.
const READS: u64 = 10;

/// The time between two reads of the states, as long as each step of the sweep removes many expired
/// copies. It is longer than `HURRIED_PAUSE` in `quarantine.lua`, so that the server is ready for
/// the next step at each read.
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
