//! Describes the steps of the fencing model.

use super::state::{Data, Due, Phase, Read, State};
use super::{Fence, Loss, Protocol, Step};

/// The description of `step`.
pub(super) fn describe<const N: usize>(fence: &Fence<N>, before: &State<N>, step: &Step) -> String {
    let after = fence.take(before, step);
    match *step {
        Step::Raise { attempt, server, number } => {
            raise(fence, before, &after, (attempt, server, number))
        }
        Step::Lose { server, loss } => {
            let server = server + 1;
            match loss {
                Loss::Flush => format!("server {server} loses its data"),
                Loss::Failback => format!("a stale copy replaces the data of server {server}"),
                Loss::Epoch => format!("server {server} is put into quarantine with its counters"),
            }
        }
        Step::See { supervisor, server } => {
            let ended = before.attempts_in(Phase::Asking) & before.servers[server].quarantine;
            let ended = match ended {
                0 => String::new(),
                _ => format!(", too late for {}", fence.clients.names(ended)),
            };
            let supervisor = supervisor + 1;
            format!(
                "supervisor {supervisor}: the quarantine of server {} is over{ended}",
                server + 1
            )
        }
        Step::Read { supervisor, server } => {
            let read = match after.servers[server].views[supervisor].read {
                Some(Read::Kept { highest, floor }) => {
                    let floor = if floor > 0 { format!(", floor {floor}") } else { String::new() };
                    format!("largest counter {highest}{floor}")
                }
                Some(Read::Lost) | None => "its data is lost".to_owned(),
            };
            format!("supervisor {} reads server {}: {read}", supervisor + 1, server + 1)
        }
        Step::EndQuarantine { supervisor, server } => {
            let here = &after.servers[server];
            let late = match before.servers[server].views[supervisor].due {
                Due::Earlier => " in its next quarantine",
                Due::No | Due::Now => "",
            };
            let floor = match here.floor {
                0 => String::new(),
                floor => format!(", floor {floor}"),
            };
            let supervisor = supervisor + 1;
            let server = server + 1;
            let counter = here.counter;
            format!(
                "supervisor {supervisor} opens server {server}{late} with counter {counter}{floor}"
            )
        }
        Step::Abandon { supervisor } => format!("supervisor {} gives up", supervisor + 1),
    }
}

fn raise<const N: usize>(
    fence: &Fence<N>,
    before: &State<N>,
    after: &State<N>,
    (attempt, server, number): (usize, usize, u8),
) -> String {
    let name = fence.clients.name(attempt);
    let was = &before.attempts[attempt];
    let here = &before.servers[server];
    let is_late = was.phase != Phase::Idle && (was.number() > number || !is_asking(was.phase));
    let late = if is_late { ", late" } else { "" };
    let answer = if number > here.counter {
        format!("raises its counter from {} to {number}", here.counter)
    } else {
        format!("has its counter at {} and answers 0 to {number}", here.counter)
    };
    let copy = if here.data == Data::Copied { ", in the stale copy," } else { "" };
    let now = &after.attempts[attempt];
    let outcome = if is_asking(was.phase) && now.phase == Phase::Returned {
        let basis = if now.by_clock { ", by the clock" } else { "" };
        format!(", and {name} RETURNS with token {}{basis}", now.token)
    } else {
        String::new()
    };
    format!("server {}{copy} {answer} for {name}{late}{outcome}", server + 1)
}

const fn is_asking(phase: Phase) -> bool {
    matches!(phase, Phase::Idle | Phase::Asking)
}
