//! Reads the states of all servers of a group concurrently.

use std::sync::Arc;

use futures_util::future::join_all;
use tokio::time::Instant;

use crate::group::Group;
use crate::node::round::Round;
use crate::protocol::op::Op;
use crate::protocol::votes::{ServerAnswer, Vote};
use crate::quarantine::state::{Report, State};
use crate::report::ServerReport;

/// Reads the states of all servers, and returns a report for each. An element is `None` if that
/// server has sent no report since this call began.
pub(crate) async fn read_states(group: &Group) -> Vec<Option<Report>> {
    let readings = read_states_and_answers(group).await;
    readings.into_iter().map(|(report, _)| report).collect()
}

/// Like [`read_states`], but also returns each server's answer, which says why a report is missing.
pub(crate) async fn read_states_and_answers(group: &Group) -> Vec<(Option<Report>, Vote)> {
    let asked = Instant::now();
    let reads =
        (0..group.nodes().len()).map(|server| group.post_about_state(server, Op::ReadState));
    let answers = answered(reads).await;
    let is_new = |answer: &ServerAnswer, report: &Report| match answer {
        _ if report.observed.earliest < asked => false,
        ServerAnswer::TimedOut | ServerAnswer::Failed(_) | ServerAnswer::NoAnswer => false,
        // The answer `Refused` may come from the server, or from this process if it has no
        // connection. So it counts as the server's own answer only if the server's report shows a
        // rejection too.
        ServerAnswer::Refused(_) => matches!(report.state, State::Refused(_)),
        _ => true,
    };
    let reading = |(report, vote): (Option<Report>, Vote)| {
        let report = report.filter(|report| is_new(&vote.answer, report));
        (report, vote)
    };
    group.reports().into_iter().zip(answers).map(reading).collect()
}

/// Waits for `rounds`, each of which asks a single server, and returns the answer in each round.
pub(crate) async fn answered(rounds: impl Iterator<Item = Arc<Round>>) -> Vec<Vote> {
    // Collect the rounds first, so that all commands are enqueued before the first answer is
    // awaited.
    let rounds: Vec<Arc<Round>> = rounds.collect();
    let answer = async |round: Arc<Round>| {
        round.verdict().await;
        round.inspect(|tally| tally.votes().swap_remove(0))
    };
    join_all(rounds.into_iter().map(answer)).await
}

/// Asks all servers for their states, and returns their answers, to be shown in an error.
pub(crate) async fn server_reports(group: &Group) -> Vec<ServerReport> {
    let reads =
        (0..group.nodes().len()).map(|server| group.post_about_state(server, Op::ReadState));
    let answers = group.nodes().iter().zip(answered(reads).await);
    answers.map(|(node, answer)| ServerReport::new(node.address(), answer)).collect()
}
