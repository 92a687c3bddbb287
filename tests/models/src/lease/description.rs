//! Describes the steps of the lease model.

use super::super::mutant::Mutant;
use super::state::{Phase, State};
use super::{Lease, Protocol, Step};

/// The description of `step`.
pub(super) fn describe(lease: &Lease, before: &State, step: &Step) -> String {
    let after = lease.take(before, step);
    let name = |attempt: usize| lease.clients.name(attempt);
    let mut description = match *step {
        Step::Tick { missed: 0 } => "a tick".to_owned(),
        Step::Tick { missed } => {
            format!("a tick, which the clock of {} misses", lease.clients.names(missed))
        }
        Step::Gain { server } => format!("the clock of server {} gains a tick", server + 1),
        Step::Crash { server } if lease.mutant == Some(Mutant::NoInfo) => {
            format!("a stale copy replaces the data of server {}", server + 1)
        }
        Step::Crash { server } => format!("server {} loses its data", server + 1),
        Step::Acquire { attempt, server } => {
            let late = match before.attempts[attempt].phase {
                Phase::Idle | Phase::Asking => "",
                Phase::Holding | Phase::Ended => ", late",
            };
            let whose =
                if before.servers[server].is_voting() { "" } else { ", in its quarantine," };
            format!("server {}{whose} sets the key for {}{late}", server + 1, name(attempt))
        }
        Step::Prove { attempt, server } => {
            format!("server {} raises its counter for {}", server + 1, name(attempt))
        }
        Step::Miss { attempt, server } => {
            let name = name(attempt);
            format!("server {} does not have the key, and {name} sends a repair", server + 1)
        }
        Step::Reclaim { attempt, server } => {
            format!(
                "server {}, in its quarantine, sets the key again for {}",
                server + 1,
                name(attempt)
            )
        }
        Step::Repair { attempt, server } => {
            format!("the repair of {} sets the key on server {}", name(attempt), server + 1)
        }
        Step::SendExtend { attempt } => format!("{} asks for an extension", name(attempt)),
        Step::Extend { attempt, server } => {
            format!("server {} extends the lock of {}", server + 1, name(attempt))
        }
        Step::End { attempt } if before.attempts[attempt].phase == Phase::Holding => {
            format!("{} releases the lock", name(attempt))
        }
        Step::End { attempt } => format!("{} gives up and sends releases", name(attempt)),
        Step::Release { attempt, server } => {
            format!("the release of {} deletes the key on server {}", name(attempt), server + 1)
        }
    };
    for (server, here) in before.servers.iter().enumerate() {
        let now = &after.servers[server];
        let by_time = matches!(step, Step::Tick { .. } | Step::Gain { .. });
        match here.holder {
            Some(holder) if by_time && now.holder.is_none() => {
                let name = name(usize::from(holder));
                description += &format!("; the lock of {name} on server {} expires", server + 1);
            }
            _ => {}
        }
        if !here.is_voting() && now.is_voting() {
            description += &format!("; the quarantine of server {} ends", server + 1);
        }
    }
    for (attempt, now) in after.attempts.iter().enumerate() {
        match (before.attempts[attempt].phase, now.phase) {
            (Phase::Asking, Phase::Holding) => {
                description += &format!(", and {} HOLDS the lock", name(attempt));
            }
            (Phase::Holding, Phase::Ended) if matches!(step, Step::Tick { .. }) => {
                description += &format!("; the lease of {} ends", name(attempt));
            }
            (Phase::Asking, Phase::Ended) if matches!(step, Step::Tick { .. }) => {
                description += &format!("; it is too late for {}", name(attempt));
            }
            _ => {}
        }
        if before.attempts[attempt].extension.is_some()
            && now.extension.is_none()
            && now.phase == Phase::Holding
        {
            description += &format!(", and {} holds it for longer", name(attempt));
        }
    }
    description
}
