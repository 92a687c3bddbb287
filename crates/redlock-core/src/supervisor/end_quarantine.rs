//! The *supervisor*: one future for each group, which ends the quarantines of the group's servers.
//! It does so even while nobody requests a lock.
//!
//! A server in [`Quarantine`] may have forgotten locks and fencing counters. It can safely vote
//! again when all of these conditions hold:
//!
//! 1. The locks that it may have forgotten have expired. The quarantine is then *due*. If all
//!    servers of the group are *fresh*, which means that they have granted no lock since they
//!    started, the wait for those locks counts from the start of the server that started last.
//! 2. Its counters can be set above all earlier fencing tokens. The supervisor reads the counters
//!    of the group only after the quarantine is due, because until then an attempt that is in
//!    flight may still obtain a larger fencing token. [`quarantine_end()`] chooses the new value.
//! 3. No server's report suggests that processes with another configuration hold the same keys on
//!    other servers.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::SetOnce;
use tokio::time::Instant;

use crate::cause::CauseKind;
use crate::clock::until;
use crate::group::Group;
use crate::protocol::answer::Vote;
use crate::protocol::op::{Op, QuarantineEndReason};
use crate::protocol::quarantine_end::{ServerState, quarantine_end};
use crate::protocol::stage::Stage;
use crate::protocol::stage::{ReportedStage, stage_of_lost};
use crate::protocol::votes::{ServerAnswer, majority};
use crate::quarantine::report::{Quarantine, Reason};
use crate::quarantine::state::{Report, State};
use crate::supervisor::overdue::OverdueLog;
use crate::supervisor::poll::poll_states;
use crate::supervisor::read_states::{answered, read_states};

/// The initial time between two tries to end a quarantine. It doubles up to `MAX_PAUSE` while no
/// server changes its state.
const PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// Runs the supervisor of `group`: polls the states of its servers and ends their quarantines,
/// until the group is dropped or `closing` is set. `others` are the other groups of this process.
///
/// Calls `on_voting` when a server votes again, or votes under a new incarnation id. In both cases
/// the server may have lost keys.
pub(crate) async fn end_quarantines(
    group: Weak<Group>,
    others: Vec<Weak<Group>>,
    on_voting: impl Fn(&Arc<Group>),
    closing: Arc<SetOnce<()>>,
) {
    tokio::select! {
        biased;
        () = follow_states(group.clone(), others, on_voting, closing) => {}
        never = poll_states(group) => match never {},
    }
}

/// Tries to end quarantines whenever a server changes its state, or a quarantine is due.
async fn follow_states(
    group: Weak<Group>,
    others: Vec<Weak<Group>>,
    on_voting: impl Fn(&Arc<Group>),
    closing: Arc<SetOnce<()>>,
) {
    let Some(states) = group.upgrade().map(|group| Arc::clone(group.states())) else { return };
    let mut voting: Option<Vec<Option<Arc<str>>>> = None;
    let mut pause = PAUSE;
    let mut overdue = OverdueLog::default();
    loop {
        let wake = {
            let Some(group) = group.upgrade() else { return };
            tokio::select! {
                () = end_due_quarantines(&group, &others) => {}
                () = closing.wait() => return,
            }
            let reports = group.reports();
            let now_voting: Vec<_> = reports.iter().map(incarnation_of).collect();
            let before = voting.replace(now_voting.clone()).unwrap_or_else(|| now_voting.clone());
            if before.iter().zip(&now_voting).any(|(before, now)| now.is_some() && before != now) {
                on_voting(&group);
                pause = PAUSE;
            }
            let quarantines: Vec<_> = reports.iter().map(quarantine_of).collect();
            overdue.check(&group, &quarantines);
            next_check(&reports, others_allow_early_end(&others), Instant::now() + pause)
        };
        tokio::select! {
            () = states.changed() => pause = PAUSE,
            () = until(wake) => pause = (2 * pause).min(MAX_PAUSE),
            () = closing.wait() => return,
        }
    }
}

/// Returns when the supervisor should check again if no server changes its state. The result is the
/// time at which the next quarantine is due, or `later` if that is sooner. The supervisor checks by
/// `later` in any case, because a change in another group can let a quarantine end early. Returns
/// `None` if there is nothing to do, because no server is in quarantine and none has a wrong clock.
fn next_check(reports: &[Option<Report>], may_end_early: bool, later: Instant) -> Option<Instant> {
    let now = Instant::now();
    let due = due_at(reports, may_end_early).into_iter().flatten().filter(|due| *due > now).min();
    let has_work = |report| is_skewed(report) || quarantine_of(report).is_some();
    reports.iter().any(has_work).then(|| due.map_or(later, |due| due.min(later)))
}

/// Ends the quarantines that may end, and quarantines servers with a wrong clock.
async fn end_due_quarantines(group: &Group, others: &[Weak<Group>]) {
    let reports = group.reports();
    if reports.iter().any(is_skewed) {
        distrust_wrong_clocks(group).await;
    }
    if is_refused(others) {
        return;
    }
    // Skip quarantines with the number 0. Such a quarantine is not stored on the server, because
    // this process is letting other processes store their configuration there first.
    let due: Vec<_> = due_now(&reports, others_allow_early_end(others))
        .into_iter()
        .map(|number| number.filter(|&number| number != 0))
        .collect();
    if due.iter().any(Option::is_some) {
        try_to_end_quarantines(group, &due, others).await;
    }
}

/// True if, in any of the `others`, a majority of the servers rejects the configuration of this
/// process. Processes with another configuration may then be locking this group's keys in that
/// other group, so this process must not end a quarantine.
fn is_refused(others: &[Weak<Group>]) -> bool {
    has_majority(others, is_misconfigured).any(|is_refused| is_refused)
}

fn is_misconfigured(report: &Report) -> bool {
    matches!(&report.state, State::Refused(Vote { answer: ServerAnswer::Refused(_), .. }))
}

fn still_reshards(report: &Report) -> bool {
    matches!(&report.state, State::Refused(Vote { cause: Some(CauseKind::Resharding), .. }))
}

/// True if every other group has a majority of *settled* servers. A server is settled if it votes,
/// or if it has run for the length of a quarantine without granting a lock.
///
/// In a group without such a majority, processes with another configuration may still hold locks on
/// keys that now belong to this group. So the quarantines of fresh servers may end early only if
/// this function returns true.
fn others_allow_early_end(others: &[Weak<Group>]) -> bool {
    has_majority(others, |report| match &report.state {
        State::Voting(_) => true,
        State::Quarantined(quarantine) => quarantine.time_left_if_fresh == Some(Duration::ZERO),
        State::Refused(_) => false,
    })
    .all(|is_settled| is_settled)
}

/// Returns for each group whether the reports of a majority of its servers satisfy `condition`.
fn has_majority(
    groups: &[Weak<Group>],
    condition: impl Fn(&Report) -> bool,
) -> impl Iterator<Item = bool> {
    groups.iter().filter_map(Weak::upgrade).map(move |group| {
        let reports = group.reports();
        let count = reports.iter().flatten().filter(|report| condition(report)).count();
        count >= majority(reports.len())
    })
}

/// Returns for each server when its quarantine is due to end, or `None` if it is not in quarantine.
///
/// A quarantine normally counts from the first time that a process reached the server after its
/// loss of data. If `may_end_early` is true and all servers are fresh, the quarantine may instead
/// count from the start of the server that started last. For example, with a quarantine of 30 s, if
/// the last server started 20 s before the first process connected, only 10 s are left.
fn due_at(reports: &[Option<Report>], may_end_early: bool) -> Vec<Option<Instant>> {
    let due_if_fresh = |report: &Option<Report>| {
        report.as_ref()?.observed.latest.checked_add(quarantine_of(report)?.time_left_if_fresh?)
    };
    let all: Option<Vec<Instant>> = reports.iter().map(due_if_fresh).collect();
    let all_due = if may_end_early { all.and_then(|all| all.into_iter().max()) } else { None };
    let due = |report: &Option<Report>| {
        let due = report.as_ref()?.observed.latest.checked_add(quarantine_of(report)?.time_left)?;
        Some(all_due.map_or(due, |all_due| all_due.min(due)))
    };
    reports.iter().map(due).collect()
}

/// For each server, the number that identifies its quarantine, if that quarantine may end now.
fn due_now(reports: &[Option<Report>], may_end_early: bool) -> Vec<Option<u64>> {
    let now = Instant::now();
    let number_if_due = |(report, due): (&Option<Report>, Option<Instant>)| {
        let quarantine = quarantine_of(report)?;
        (due? <= now).then_some(quarantine.number)
    };
    reports.iter().zip(due_at(reports, may_end_early)).map(number_if_due).collect()
}

/// True if all servers of the group are in quarantines that are already due. The first process that
/// connects and is allowed to write will then end them at once.
pub(crate) fn quarantines_end_at_once(group: &Group) -> bool {
    due_now(&group.reports(), true).iter().all(Option::is_some)
}

/// Quarantines servers whose clocks disagree with the clocks of a majority, even while no lock is
/// requested. On such a server, keys may have expired too soon, and a running quarantine may end
/// too soon.
async fn distrust_wrong_clocks(group: &Group) {
    let reports = read_states(group).await;
    let agree = reports
        .iter()
        .flatten()
        .filter(|report| matches!(report.state, State::Voting(_) | State::Quarantined(_)));
    if agree.count() >= majority(reports.len()) {
        let wrong = reports.iter().enumerate().filter(|(_, report)| is_skewed(report));
        answered(wrong.map(|(server, _)| group.post_about_state(server, Op::Quarantine))).await;
    }
}

/// Reads the states of all servers, and ends the quarantines with the numbers in `due` if that is
/// safe.
///
/// Those quarantines must have been due before this call. Until a quarantine is due, an attempt may
/// still complete its majority with a vote that the server gave before it lost its data. Counters
/// that are read sooner could miss the fencing token of that attempt.
async fn try_to_end_quarantines(group: &Group, due: &[Option<u64>], others: &[Weak<Group>]) {
    let reports = read_states(group).await;
    let reason = if reports.iter().all(is_fresh) {
        QuarantineEndReason::Fresh
    } else {
        QuarantineEndReason::Due
    };

    // A server may have begun another quarantine since `due` was computed. The new quarantine must
    // not end yet.
    let may_end: Vec<Option<&Quarantine>> = reports
        .iter()
        .zip(due)
        .map(|(report, due)| {
            quarantine_of(report).filter(|quarantine| Some(quarantine.number) == *due)
        })
        .collect();
    let states: Vec<ServerState> = reports
        .iter()
        .zip(&may_end)
        .map(|(report, quarantine)| state_of(report.as_ref(), reason, quarantine.is_some()))
        .collect();
    let Some(counters) = quarantine_end(&states, group.states().proposals().clock()) else {
        return;
    };
    if may_conflict_with_other_configuration(group, &reports, &states) {
        return;
    }

    // A server that was restored from a snapshot can't tell whether a resharding has ended since.
    // So if no majority has kept its data, don't end a quarantine while any server reports that the
    // resharding is still in progress.
    let has_majority_kept_data = count_kept(&states) >= majority(states.len());
    if !has_majority_kept_data && group.reports().iter().flatten().any(still_reshards) {
        return;
    }

    let reason = match reason {
        QuarantineEndReason::Due if has_majority_kept_data => QuarantineEndReason::Kept,
        reason => reason,
    };
    let longest = reports.iter().flatten().filter_map(longest_of).max().unwrap_or_default();
    let stage = stage_after_quarantine(&reports, others).await;
    let end_quarantine = |(server, quarantine): (usize, Option<&Quarantine>)| {
        let quarantine = quarantine?;
        let op = Op::EndQuarantine {
            number: quarantine.number,
            longest,
            value: counters.value,
            floor: counters.floor,
            reason: reason.for_quarantine(quarantine),
            stage,
        };
        Some(group.post_about_state(server, op))
    };
    answered(may_end.into_iter().enumerate().filter_map(end_quarantine)).await;
}

/// True if processes with another configuration may still hold keys of this group, so that no
/// quarantine may end yet. `reports` and `states` describe the servers as they were just read.
fn may_conflict_with_other_configuration(
    group: &Group,
    reports: &[Option<Report>],
    states: &[ServerState],
) -> bool {
    if reports.iter().any(has_locks_of_an_earlier_epoch) {
        return true;
    }
    // The remaining checks apply only if the servers are new: none has kept its data, and no server
    // in quarantine has a fencing counter. Processes with another list of servers may share a
    // server with this group, and may still hold the same keys there. New servers must not vote
    // until that is ruled out.
    let are_new =
        count_kept(states) == 0 && reports.iter().filter_map(quarantine_of).all(Quarantine::is_new);
    if !are_new {
        return false;
    }
    // A server whose quarantine is not due may have forgotten the locks of processes with another
    // list of servers (`model --mutant M55`).
    if states.contains(&ServerState::Waiting) {
        return true;
    }
    // If a server rejects our configuration, processes with another configuration use it. Check the
    // group's last known reports and not the new `reports`, so that such a server still counts
    // while it is down (`model --mutant M56`).
    group.reports().iter().flatten().any(is_misconfigured)
}

/// Counts the servers that have kept their data.
fn count_kept(states: &[ServerState]) -> usize {
    states.iter().filter(|state| matches!(state, ServerState::Kept { .. })).count()
}

/// Returns the resharding stage for the servers that have lost their data. They enter this stage
/// when their quarantine ends. The other groups are asked only during a resharding.
async fn stage_after_quarantine(reports: &[Option<Report>], others: &[Weak<Group>]) -> Stage {
    let stages: Vec<_> = reports.iter().map(reported_stage).collect();
    let is_resharding = stages.iter().flatten().any(|reported| reported.stage != Stage::None);
    let others_accept_next = is_resharding && accept_next(others).await;
    stage_of_lost(&stages, others_accept_next)
}

impl QuarantineEndReason {
    /// Returns the reason to send for ending `quarantine`. If its normal length has passed, `Fresh`
    /// is replaced with `Due`. With `Fresh` the script would wait for `time_left_if_fresh`, which
    /// can run out a little later than `time_left`.
    fn for_quarantine(self, quarantine: &Quarantine) -> Self {
        match self {
            Self::Fresh if quarantine.time_left.is_zero() => Self::Due,
            reason => reason,
        }
    }
}

/// True if there are other groups, and a majority of each accepts the next configuration of a
/// resharding. If so, no process with the previous configuration can get a lock in those groups.
async fn accept_next(others: &[Weak<Group>]) -> bool {
    let accepts_next = |report: &&Report| matches!(&report.state, State::Voting(voting) if voting.stage == Stage::Next);
    for group in others {
        let Some(group) = group.upgrade() else { return false };
        let reports = read_states(&group).await;
        if reports.iter().flatten().filter(accepts_next).count() < majority(reports.len()) {
            return false;
        }
    }
    !others.is_empty()
}

fn reported_stage(report: &Option<Report>) -> Option<ReportedStage> {
    match &report.as_ref()?.state {
        State::Voting(voting) => Some(ReportedStage { stage: voting.stage, is_kept: true }),
        State::Quarantined(quarantined) => Some(ReportedStage {
            stage: quarantined.stage,
            is_kept: quarantined.highest_counter.is_some(),
        }),
        State::Refused(_) => None,
    }
}

/// If the server votes, returns the id of its incarnation: the current period in which it has lost
/// no data.
fn incarnation_of(report: &Option<Report>) -> Option<Arc<str>> {
    match report.as_ref().map(|report| &report.state) {
        Some(State::Voting(incarnation)) => Some(Arc::clone(&incarnation.id)),
        _ => None,
    }
}

fn quarantine_of(report: &Option<Report>) -> Option<&Quarantine> {
    match report.as_ref().map(|report| &report.state) {
        Some(State::Quarantined(quarantine)) => Some(quarantine),
        _ => None,
    }
}

fn has_locks_of_an_earlier_epoch(report: &Option<Report>) -> bool {
    let is_under_way = |one: &Quarantine| one.reason == Reason::Epoch && !one.time_left.is_zero();
    quarantine_of(report).is_some_and(is_under_way)
}

fn is_fresh(report: &Option<Report>) -> bool {
    quarantine_of(report).is_some_and(|quarantine| quarantine.time_left_if_fresh.is_some())
}

fn is_skewed(report: &Option<Report>) -> bool {
    let state = report.as_ref().map(|report| &report.state);
    matches!(state, Some(State::Refused(Vote { answer: ServerAnswer::Skewed { .. }, .. })))
}

fn longest_of(report: &Report) -> Option<u64> {
    match &report.state {
        State::Voting(incarnation) => Some(incarnation.longest_lifetime_ms),
        State::Quarantined(quarantine) => Some(quarantine.longest_lifetime_ms),
        State::Refused(_) => None,
    }
}

fn state_of(report: Option<&Report>, reason: QuarantineEndReason, was_due: bool) -> ServerState {
    match report.map(|report| &report.state) {
        Some(State::Voting(voting)) => {
            ServerState::Kept { highest: voting.highest_counter, floor: voting.floor }
        }
        Some(State::Quarantined(Quarantine { highest_counter: Some(highest), floor, .. })) => {
            ServerState::Kept { highest: *highest, floor: *floor }
        }
        Some(State::Quarantined(quarantine))
            if was_due
                && (reason == QuarantineEndReason::Fresh || quarantine.time_left.is_zero()) =>
        {
            ServerState::Lost
        }
        Some(State::Quarantined(_)) => ServerState::Waiting,
        Some(State::Refused(_)) | None => ServerState::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quarantine_that_is_over_does_not_wait_for_a_date() {
        let quarantine = |left| Quarantine {
            number: 1,
            time_left: left,
            reason: Reason::New,
            highest_counter: None,
            counter_high_water: 0,
            evicts_record: false,
            may_have_copies: false,
            floor: 0,
            longest_lifetime_ms: 0,
            time_left_if_fresh: Some(Duration::from_millis(6)),
            stage: Stage::None,
        };

        let over = quarantine(Duration::ZERO);
        let under_way = quarantine(Duration::from_secs(9));

        assert_eq!(QuarantineEndReason::Fresh.for_quarantine(&over), QuarantineEndReason::Due);
        assert_eq!(
            QuarantineEndReason::Fresh.for_quarantine(&under_way),
            QuarantineEndReason::Fresh
        );
        assert_eq!(QuarantineEndReason::Kept.for_quarantine(&over), QuarantineEndReason::Kept);
    }
}
