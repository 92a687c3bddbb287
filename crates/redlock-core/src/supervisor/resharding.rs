//! Finishes a resharding, which moves keys to other groups.
//!
//! First, all servers are made to reject processes with the previous configuration. When the locks
//! of those processes have expired, the servers are made to accept the next configuration, which
//! has only the new groups. [`Stage`] describes what a server accepts at each step.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use crate::error::LockError;
use crate::group::Group;
use crate::protocol::op::Op;
use crate::protocol::stage::Stage;
use crate::protocol::votes::{ServerAnswer, Vote};
use crate::quarantine::state::{Incarnation, State};
use crate::report::ServerReport;
use crate::supervisor::read_states::{answered, read_states_and_answers};

/// How long `refuse_previous` pauses after it has changed one server, before it changes the next.
/// The change gives the server a new [`Incarnation`] id, and a process can't use the server's votes
/// until it has read the new id. Processes read the id within this pause, so they lack the votes of
/// only one server at a time.
const PAUSE: Duration = Duration::from_secs(2);

/// Finishes the resharding on all servers. If it fails, it is safe to call it again.
pub(crate) async fn finish(groups: &[Arc<Group>]) -> Result<(), LockError> {
    // Check first that all servers vote. If one does not, this read fails before any server is
    // changed.
    largest_values(groups).await?;
    let Largest { value, floor, .. } = loop {
        refuse_previous(groups).await?;
        let before = largest_values(groups).await?;
        if !before.accepts_previous {
            // Wait until all locks of processes with the previous configuration have expired.
            sleep(Duration::from_millis(before.longest)).await;
            let after = largest_values(groups).await?;
            // Check again: a server that lost its data meanwhile may have copied `Stage::Previous`
            // from the rest of its group.
            if !after.accepts_previous {
                break after;
            }
        }
    };
    // Repeat, because a server that loses its data during this step can fall back to an earlier
    // stage.
    while !largest_values(groups).await?.all_accept_next {
        for group in groups {
            for server in 0..group.nodes().len() {
                apply(group, server, Op::AcceptNext { value, floor }).await?;
            }
        }
    }
    Ok(())
}

/// Makes all servers reject the previous configuration, one server after the other.
async fn refuse_previous(groups: &[Arc<Group>]) -> Result<(), LockError> {
    for group in groups {
        for server in 0..group.nodes().len() {
            let before = incarnation(group, server);
            apply(group, server, Op::RefusePrevious).await?;
            if incarnation(group, server).map(|now| now.id) != before.map(|before| before.id) {
                sleep(PAUSE).await;
            }
        }
    }
    Ok(())
}

/// The largest values that any server reported.
#[derive(Debug, Default)]
struct Largest {
    value: u64,
    floor: u64,
    /// The longest announced lifetime of a lock, in milliseconds.
    longest: u64,
    /// True if any server still accepts the previous configuration.
    accepts_previous: bool,
    all_accept_next: bool,
}

/// Reads the states of all servers, and returns their largest values. Fails unless all servers
/// vote.
async fn largest_values(groups: &[Arc<Group>]) -> Result<Largest, LockError> {
    let mut largest = Largest { all_accept_next: true, ..Largest::default() };
    for group in groups {
        for voting in read_incarnations(group).await? {
            largest.value = largest.value.max(voting.highest_counter);
            largest.floor = largest.floor.max(voting.floor);
            largest.longest = largest.longest.max(voting.longest_lifetime_ms);
            largest.accepts_previous |= matches!(voting.stage, Stage::Previous(_));
            largest.all_accept_next &= voting.stage == Stage::Next;
        }
    }
    Ok(largest)
}

/// Reads the states of all servers of a group, and returns the [`Incarnation`] of each. Fails
/// unless all servers vote.
///
/// The error lists the answers to this same read. Asking the servers again for the error could hide
/// the cause, because a server that has failed only for a moment would look healthy by then.
async fn read_incarnations(group: &Group) -> Result<Vec<Incarnation>, LockError> {
    let readings = read_states_and_answers(group).await;
    let mut incarnations = Vec::new();
    let mut servers = Vec::new();
    for (node, (report, answer)) in group.nodes().iter().zip(readings) {
        if let Some(State::Voting(voting)) = report.map(|report| report.state) {
            incarnations.push(voting);
            servers.push(ServerReport::new(node.address(), ServerAnswer::Granted));
        } else {
            servers.push(failed_server(node.address(), answer));
        }
    }
    if incarnations.len() < servers.len() {
        return Err(not_finished(group, servers));
    }
    Ok(incarnations)
}

/// Moves a server to the next stage of the resharding with `op`. Fails unless the server then
/// reports that stage.
async fn apply(group: &Group, server: usize, op: Op) -> Result<(), LockError> {
    let answer = answered(std::iter::once(group.post_about_state(server, op))).await.pop();
    let stage = incarnation(group, server).map(|voting| voting.stage);
    let is_applied = match op {
        Op::RefusePrevious => matches!(stage, Some(Stage::Both | Stage::Next)),
        _ => stage == Some(Stage::Next),
    };
    match answer {
        Some(vote) if vote.answer == ServerAnswer::Granted && is_applied => Ok(()),
        answer => {
            let address = group.nodes()[server].address();
            let answer = answer.unwrap_or_else(|| ServerAnswer::NoAnswer.into());
            Err(not_finished(group, vec![failed_server(address, answer)]))
        }
    }
}

fn incarnation(group: &Group, server: usize) -> Option<Incarnation> {
    match group.states().of(server)?.state {
        State::Voting(voting) => Some(voting),
        _ => None,
    }
}

/// Describes a server that keeps the resharding from being finished, for the error. If the server's
/// `answer` is a success, it is replaced with a failure, because the server has answered and then
/// lost its connection or its data.
fn failed_server(address: &str, answer: Vote) -> ServerReport {
    if answer.answer == ServerAnswer::Granted {
        let cause = "its state has changed during this step";
        return ServerReport::new(address, ServerAnswer::Failed(cause.into()));
    }
    ServerReport::new(address, answer)
}

fn not_finished(group: &Group, servers: Vec<ServerReport>) -> LockError {
    let rule = "a resharding can be finished only while all servers vote";
    LockError::incomplete(rule, servers, group.back_within())
}
