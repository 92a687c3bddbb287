//! Chooses the resharding stage for a server that lost its data.
//!
//! A resharding moves keys to other groups of servers. Processes go through three configurations:
//! the *previous* one with the old groups, a *transitional* one with both the old and the new
//! groups, and the *next* one with only the new groups. A server's *stage* says which of these
//! configurations it accepts.
//!
//! A server that loses its data also loses its stage. So when its quarantine ends, the stage is
//! derived from the stages of the other servers.

#![cfg_attr(not(feature = "__verify"), allow(unreachable_pub))]
#![allow(clippy::exhaustive_enums, clippy::exhaustive_structs, reason = "public to checkers only")]

use crate::protocol::votes::majority;

/// The configurations that a server accepts during a resharding.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Stage {
    /// This process does not know of a resharding.
    #[default]
    None,
    /// Accepts the previous configuration, whose `epoch` setting is the value of this variant. Also
    /// accepts the transitional configuration, which has the old and the new groups.
    Previous(u32),
    /// Accepts only the transitional configuration, which has the old and the new groups.
    Both,
    /// Accepts the transitional configuration, and the next one, which has only the new groups.
    Next,
}

impl Stage {
    /// Returns the number of this stage in the quarantine script, and the epoch of the previous
    /// configuration. The epoch is 0 for all stages except `Previous`.
    pub(crate) const fn code(self) -> (u8, u32) {
        match self {
            Self::None => (0, 0),
            Self::Previous(epoch) => (1, epoch),
            Self::Both => (2, 0),
            Self::Next => (3, 0),
        }
    }

    /// Parses the number of a stage and the epoch from a server record.
    pub(crate) fn of(code: &str, epoch: &str) -> Option<Self> {
        Some(match code {
            "0" => Self::None,
            "1" => Self::Previous(epoch.parse().ok()?),
            "2" => Self::Both,
            "3" => Self::Next,
            _ => return None,
        })
    }
}

/// The stage that one server reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReportedStage {
    /// The stage in the server record.
    pub stage: Stage,
    /// True if the server kept its data. If it did not, `stage` is unreliable, because any process
    /// may have written the new server record, whatever its configuration.
    pub is_kept: bool,
}

/// Returns the resharding stage for the servers of a group that lost their data. A `None` in
/// `servers` stands for a server that did not answer.
///
/// - `Stage::None` if no server reports a resharding.
/// - `Next` if any server that kept its data is at `Next`. A server enters `Next` only after all
///   servers have begun to reject the previous configuration.
/// - `Next` also if no majority kept its data, and the other groups are at `Next`
///   (`others_accept_next`). If a majority did keep its data, the stage of the other groups is
///   ignored. This group may then not have reached `Next` yet, so its fencing counters may still be
///   below those of the other groups.
/// - `Previous` if a majority kept its data and is at that stage.
/// - Otherwise `Both`. That stage is always safe, because it accepts only processes that lock on
///   both the old and the new groups.
#[must_use]
pub fn stage_of_lost(servers: &[Option<ReportedStage>], others_accept_next: bool) -> Stage {
    if servers.iter().flatten().all(|server| server.stage == Stage::None) {
        return Stage::None;
    }
    let kept = || servers.iter().flatten().filter(|server| server.is_kept).map(|one| one.stage);
    let is_lost = kept().count() < majority(servers.len());
    let follows_other_groups = is_lost && others_accept_next;
    if kept().any(|stage| stage == Stage::Next) || follows_other_groups {
        return Stage::Next;
    }
    let count = |stage: Stage| kept().filter(|other| *other == stage).count();
    let is_previous = |stage: &Stage| {
        matches!(stage, Stage::Previous(_)) && count(*stage) >= majority(servers.len())
    };
    kept().find(is_previous).unwrap_or(Stage::Both)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stage_of(servers: [(Stage, bool); 3]) -> Stage {
        stage_beside(servers, false)
    }

    fn stage_beside(servers: [(Stage, bool); 3], others_accept_next: bool) -> Stage {
        let reports = servers.map(|(stage, is_kept)| Some(ReportedStage { stage, is_kept }));
        stage_of_lost(&reports, others_accept_next)
    }

    #[test]
    fn a_server_that_lost_its_data_gets_the_stage_of_a_majority() {
        let previous = Stage::Previous(4);
        let lost = (Stage::Both, false);
        assert_eq!(stage_of([lost, (previous, true), (previous, true)]), previous);
        assert_eq!(stage_of([lost, (previous, true), (Stage::Both, true)]), Stage::Both);
        assert_eq!(stage_of([lost, (Stage::Next, true), (Stage::Both, true)]), Stage::Next);
    }

    #[test]
    fn records_that_were_written_after_a_loss_do_not_count() {
        let previous = Stage::Previous(4);
        assert_eq!(stage_of([(previous, false), (previous, false), (previous, true)]), Stage::Both);
        assert_eq!(stage_of([(Stage::Next, false); 3]), Stage::Both);
        assert_eq!(stage_of([(Stage::None, false); 3]), Stage::None);
        assert_eq!(stage_of_lost(&[None, None, None], true), Stage::None);
    }

    #[test]
    fn another_group_shows_the_end_of_a_resharding_to_one_that_lost_its_data() {
        let lost = (Stage::Both, false);
        let kept = (Stage::Both, true);
        assert_eq!(stage_beside([lost, lost, kept], true), Stage::Next);
        assert_eq!(stage_beside([lost, kept, kept], true), Stage::Both);
        assert_eq!(stage_beside([lost, lost, kept], false), Stage::Both);
    }
}
