//! Provisioning: lets new servers vote at once, without a quarantine.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::error::LockError;
use crate::group::Group;
use crate::protocol::op::{Op, QuarantineEndReason};
use crate::protocol::stage::Stage;
use crate::quarantine::report::{Quarantine, Reason};
use crate::quarantine::state::State;
use crate::supervisor::read_states::{answered, read_states, server_reports};

/// The time between two tries to end the quarantines.
const PAUSE: Duration = Duration::from_millis(100);

/// For how long the command that ends a quarantine is repeated if a server does not confirm it.
const RETRY_PERIOD: Duration = Duration::from_secs(5);

/// Ends the first quarantine of all servers of a group without waiting for it, and returns `true`.
/// If one of the servers was used before, changes nothing and returns `false`. If `dry` is true,
/// only checks whether the servers can be provisioned.
pub(crate) async fn provision(group: &Group, dry: bool) -> Result<bool, LockError> {
    let mut new = Vec::new();
    let mut is_in_use = false;
    for (server, report) in read_states(group).await.into_iter().enumerate() {
        match report.map(|report| report.state) {
            Some(State::Quarantined(Quarantine {
                number,
                reason: Reason::New,
                longest_lifetime_ms: longest,
                ..
            })) => {
                new.push((server, number, longest));
            }
            Some(State::Quarantined(_) | State::Voting(_)) => is_in_use = true,
            Some(State::Refused(_)) | None => return Err(unavailable(group).await),
        }
    }
    if is_in_use || dry {
        return Ok(!is_in_use);
    }
    // Start the fencing counters at the current time. Fencing tokens follow the clock, so this
    // value is above the tokens of any servers that these servers replace.
    let value = group.states().proposals().clock();
    let end_quarantine = |&(server, number, longest): &(usize, u64, u64)| {
        let reason = QuarantineEndReason::New;
        let op = Op::EndQuarantine { number, longest, value, floor: 0, reason, stage: Stage::None };
        group.post_about_state(server, op)
    };
    // Retry here, because the caller can't retry. Once some servers vote, another call of
    // `provision` would find the group in use, and do nothing.
    let give_up = Instant::now() + RETRY_PERIOD;
    loop {
        let answers = answered(new.iter().map(end_quarantine)).await;
        let mut answers = answers.iter();
        new.retain(|_| !answers.next().is_some_and(|vote| vote.answer.is_vote()));
        if new.is_empty() {
            return Ok(true);
        }
        if Instant::now() >= give_up {
            return Err(unavailable(group).await);
        }
        sleep(PAUSE).await;
    }
}

/// Returns the error for a group in which some servers do not answer, or reject this process.
async fn unavailable(group: &Group) -> LockError {
    let rule = "servers can be provisioned only while all of them accept this process";
    LockError::incomplete(rule, server_reports(group).await, group.back_within())
}
