//! Counts the latest answers of the cluster nodes, to find the owner of the hash slot that a
//! majority of the primaries names, and the nodes to ask next. This module does no I/O, and reads
//! no clock.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;

use super::routes::{Answers, Routes, Target};
use super::view::{Member, View};
use crate::cause::{Cause, CauseKind};
use crate::client::primary::check::kind_without_majority;
use crate::clock::Moment;
use crate::config::NodeAddress;

/// The maximum number of node answers that are listed in the error about a missing majority.
const MAX_REASONS: usize = 4;

/// The node that owns the hash slot of the locks. The same node with another config epoch counts as
/// another owner, because the node may have lost the hash slot in between.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Owner {
    pub(super) id: String,
    pub(super) epoch: u64,
}

/// The owner that a majority of the primaries has named.
#[derive(Clone, Debug)]
pub(super) struct Confirmation {
    pub(super) owner: Owner,
    /// The send time of the oldest query among the answers that form the majority.
    pub(super) at: Moment,
    /// The address at which the owner itself has answered, or the reason why it has not.
    pub(super) address: Result<NodeAddress, Cause>,
    pub(super) shards: usize,
    /// The number of shards that have no replica.
    pub(super) bare_shards: usize,
    /// The first announced address of each primary that can't be reached at any announced address.
    pub(super) unreached: Vec<NodeAddress>,
}

impl Confirmation {
    /// Returns `true` if the cluster has a single shard, with a replica. The only primary then
    /// confirms itself as the owner, and would keep doing so if its replica took over in a network
    /// partition.
    pub(super) fn is_unprotected(&self) -> bool {
        self.shards == 1 && self.bare_shards == 0
    }
}

/// A node that at least one answer names as the owner of the hash slot.
struct Candidate<'a> {
    owner: &'a Member,
    /// The view that says which nodes are primaries. A majority of these primaries has to name the
    /// candidate.
    view: &'a View,
    /// The primaries that name this candidate as the owner, by node id. The value is the send time
    /// of the latest query to which the primary gave that answer.
    votes: HashMap<&'a str, Moment>,
}

/// The answers, grouped by the owner that they name.
pub(super) struct OwnerTally<'a> {
    answers: &'a Answers,
    candidates: Vec<Candidate<'a>>,
    pub(super) routes: Routes<'a>,
}

impl<'a> OwnerTally<'a> {
    pub(super) fn of(answers: &'a Answers) -> Self {
        let mut candidates: BTreeMap<(&str, u64), Candidate<'_>> = BTreeMap::new();
        for answer in answers.values() {
            let Ok(view @ View { owner: Some(owner), .. }) = &answer.view else { continue };
            let new = || Candidate { owner, view, votes: HashMap::new() };
            let candidate = candidates.entry((&owner.id, owner.epoch)).or_insert_with(new);
            if authority(view) > authority(candidate.view) {
                candidate.owner = owner;
                candidate.view = view;
            }
            // If a primary has marked the owner as failed, its answer is no vote for that owner. It
            // may already have voted for a replica in the cluster's election, and may learn the
            // result much later. If its answer counted until then, it could form a majority with
            // the replaced owner, which still names itself.
            if view.is_of_primary && !owner.has_failed {
                let vote = candidate.votes.entry(&view.myself).or_insert(answer.sent_at);
                *vote = answer.sent_at.max(*vote);
            }
        }
        Self {
            answers,
            candidates: candidates.into_values().collect(),
            routes: Routes::of(answers),
        }
    }

    /// Returns the owner that a majority names, or the reason why there is none. If each side of a
    /// network partition has a majority by its own list of primaries, the owner with the larger
    /// config epoch wins, as it does in the cluster.
    pub(super) fn confirmation(&self, slot: u16) -> Result<Confirmation, Cause> {
        if self.has_several_clusters() {
            return Err(Cause::other(
                "its seeds belong to different clusters: name only nodes of one cluster",
            ));
        }
        let confirmed = self.candidates.iter().filter_map(|one| Some((one, one.confirmed_at()?)));
        let newest = confirmed.max_by_key(|(one, _)| (one.owner.epoch, &one.owner.id));
        let (Candidate { owner, view, .. }, at) = newest.ok_or_else(|| self.doubt(slot))?;
        Ok(Confirmation {
            owner: Owner { id: owner.id.clone(), epoch: owner.epoch },
            at,
            address: self.routes.address_of(owner),
            shards: view.primaries().count(),
            bare_shards: view.bare_shards(),
            unreached: view.primaries().filter_map(|one| self.routes.unreached(one)).collect(),
        })
    }

    /// Returns the nodes to keep asking: the primaries of each view that names an owner. In a
    /// cluster of one shard the replicas are asked too, because no other node would know that a
    /// replica has taken over.
    pub(super) fn voters(&self) -> HashSet<Target> {
        let members = self.candidates.iter().flat_map(|Candidate { view, .. }| {
            let has_one_shard = view.primaries().count() == 1;
            view.primaries().chain(view.replicas().filter(move |_| has_one_shard))
        });
        members.flat_map(|member| self.routes.targets_of(member)).collect()
    }

    /// All members of the cluster, as the nodes that name this owner know them.
    pub(super) fn members(&self, owner: &Owner) -> Vec<Member> {
        let names_owner =
            |one: &&Candidate<'_>| one.owner.id == owner.id && one.owner.epoch == owner.epoch;
        let members = self.candidates.iter().filter(names_owner).flat_map(|one| &one.view.members);
        members.map(|member| self.routes.to_remember(member)).collect()
    }

    fn has_several_clusters(&self) -> bool {
        let [first, others @ ..] = &*self.candidates else { return false };
        let knows = |member: &Member| first.view.members.iter().any(|one| one.id == member.id);
        others.iter().any(|other| !other.view.members.iter().any(knows))
    }

    /// The reason why no owner has a majority.
    fn doubt(&self, slot: u16) -> Cause {
        let mut reasons: Vec<(bool, String)> = Vec::new();
        for (Target { address, .. }, answer) in self.answers {
            let reason = match answer.view.as_ref().map(|view| &view.owner) {
                Err(failure) => format!("{address}: {failure}"),
                Ok(None) => format!("{address} knows no owner"),
                Ok(Some(owner)) if owner.has_failed => {
                    format!("{address} reports that {owner} is down")
                }
                Ok(Some(owner)) => format!("{address} names {owner}"),
            };
            reasons.push((answer.view.is_ok(), reason));
        }
        // Sorting lists the failures first. It also keeps the message the same from one query to
        // the next, so that the outage log does not report it as a new cause.
        reasons.sort_unstable();
        reasons.dedup();
        let more = if reasons.len() > MAX_REASONS { "; and more" } else { "" };
        let (kind, fact) = if !reasons.iter().any(|(has_answered, _)| *has_answered) {
            (CauseKind::NoClusterMajority, "no node of the cluster names its primaries".into())
        } else if self.candidates.is_empty() {
            (
                CauseKind::UnassignedSlot,
                format!("no node of the cluster serves slot {slot}, which has the locks"),
            )
        } else {
            (
                CauseKind::NoClusterMajority,
                format!(
                    "no majority of the primaries of the cluster names an owner of slot {slot}"
                ),
            )
        };
        let failures = self.answers.values().filter_map(|answer| answer.view.as_ref().err());
        // Report a permanent failure only if all failures are permanent. A node that is merely down
        // may come back, and one working seed is enough to find the primaries.
        let may_pass = failures.clone().any(|failure| !failure.kind.is_permanent());
        let failures = failures.filter(|failure| !(may_pass && failure.kind.is_permanent()));
        let kind = kind_without_majority(failures, self.answers.len(), kind);
        // Suggest more seeds only if no node has answered and the failure is temporary. Wrong
        // credentials, for example, would fail on every seed.
        let needs_seeds =
            !kind.is_permanent() && reasons.iter().all(|(has_answered, _)| !has_answered);
        let fact = if needs_seeds { fact + "; list several nodes in the URL" } else { fact };
        let reasons = reasons.into_iter().take(MAX_REASONS).map(|(_, reason)| reason);
        Cause::new(kind, format!("{fact} ({}{more})", reasons.collect::<Vec<_>>().join("; ")))
    }
}

impl Candidate<'_> {
    /// Returns when a majority of the primaries last named this candidate as the owner, or `None`
    /// without a majority. That time is the send time of the oldest query in the most recent
    /// majority. For example, if all three primaries named it, in queries sent at seconds 1, 2 and
    /// 3, the result is second 2.
    fn confirmed_at(&self) -> Option<Moment> {
        let votes = self.view.primaries().filter_map(|primary| self.votes.get(&*primary.id));
        let mut votes: Vec<Moment> = votes.copied().collect();
        votes.sort_unstable_by(|one, other| other.cmp(one));
        votes.get(self.view.primaries().count() / 2).copied()
    }
}

/// Ranks the views that name the same owner. The list of primaries in the highest-ranking view
/// defines the majority. The view of a primary ranks first, then the view with the most primaries,
/// which demands the largest majority. Last comes the sum of the config epochs, which is larger in
/// a view that knows of more failovers.
fn authority(view: &View) -> (bool, usize, u128) {
    let epochs = view.primaries().map(|primary| u128::from(primary.epoch)).sum();
    (view.is_of_primary, view.primaries().count(), epochs)
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.addresses.first() {
            Some(address) => write!(f, "{address} with config epoch {}", self.epoch),
            None => write!(f, "node {} with config epoch {}", self.id, self.epoch),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::routes::Answer;
    use super::*;

    /// Lists of primaries, by node id. The first one owns hash slot 0. A number after a colon is a
    /// config epoch, and a leading `!` marks a failed node.
    const BEFORE: &str = "a:1 b c";
    const AFTER: &str = "d:4 b c";

    fn at(seconds: u64) -> Moment {
        Moment::from_origin(Duration::from_secs(seconds))
    }

    fn target(id: &str) -> Target {
        Target { address: NodeAddress { host: id.into(), port: 1 }, id: Some(id.into()) }
    }

    /// The view of `myself`, which is a replica of the owner unless it is in the list.
    fn view(myself: &str, primaries: &str) -> View {
        let mut text = String::new();
        let mut ids = Vec::new();
        for (slot, primary) in primaries.split(' ').enumerate() {
            let failed = if primary.starts_with('!') { ",fail" } else { "" };
            let primary = primary.trim_start_matches('!');
            let (id, epoch) = primary.split_once(':').unwrap_or((primary, "0"));
            let me = if id == myself { "myself," } else { "" };
            text += &format!(
                "{id} {id}:1@2,{id}.test {me}master{failed} - 0 0 {epoch} connected {slot}\n"
            );
            ids.push(id);
        }
        if !ids.contains(&myself) {
            text += &format!("{myself} {myself}:1@2 myself,slave {} 0 0 0 connected\n", ids[0]);
        }
        View::parse(&text, 0, false).unwrap()
    }

    fn answer(second: u64, view: Result<View, Cause>) -> Answer {
        Answer { sent_at: at(second), view, other_addresses: Vec::new() }
    }

    /// Builds the answers from pairs of a node id and the list of primaries that this node reports.
    /// The first node was asked at second 1, the next one at second 2, and so on.
    fn answers(views: &[(&str, &str)]) -> Answers {
        let answer = |(second, (id, primaries)): (u64, &(&str, &str))| {
            (target(id), answer(second, Ok(view(id, primaries))))
        };
        (1..).zip(views).map(answer).collect()
    }

    fn confirmed(views: &[(&str, &str)]) -> Result<(String, Moment), Cause> {
        let Confirmation { owner, at, .. } = OwnerTally::of(&answers(views)).confirmation(0)?;
        Ok((owner.id, at))
    }

    fn hosts(targets: impl IntoIterator<Item = Target>) -> String {
        let mut hosts: Vec<String> = targets.into_iter().map(|one| one.address.host).collect();
        hosts.sort_unstable();
        hosts.join(" ")
    }

    #[test]
    fn an_owner_is_confirmed_since_the_oldest_answer_of_the_latest_majority() {
        assert_eq!(confirmed(&[("a", BEFORE), ("b", BEFORE)]), Ok(("a".into(), at(1))));
        let all = [("a", BEFORE), ("b", BEFORE), ("c", BEFORE)];
        assert_eq!(confirmed(&all), Ok(("a".into(), at(2))));
        let taken_over = [("b", AFTER), ("c", AFTER), ("a", BEFORE)];
        assert_eq!(confirmed(&taken_over), Ok(("d".into(), at(1))));
    }

    #[test]
    fn half_of_the_primaries_replicas_and_other_epochs_are_no_majority() {
        for views in [
            &[("a", BEFORE)][..],
            &[("a", "a:1 b c d"), ("b", "a:1 b c d")],
            &[("a", BEFORE), ("x", BEFORE), ("y", BEFORE)],
            &[("a", BEFORE), ("b", "a:5 b c")],
            // The cluster has grown, and only one node knows.
            &[("a", BEFORE), ("b", "a:1 b c d e")],
        ] {
            let reason = confirmed(views).unwrap_err();
            assert!(reason.message.starts_with("no majority of the primaries"), "{reason}");
            assert!(reason.message.contains("a:1 names a:1 with config epoch 1"), "{reason}");
        }
    }

    #[test]
    fn a_failure_is_not_permanent_while_a_node_that_is_down_may_come_back() {
        use CauseKind::{ConnectionRefused, NoClusterMajority, WrongLogin};
        for (other, kind) in [(ConnectionRefused, NoClusterMajority), (WrongLogin, WrongLogin)] {
            let failed = |(id, kind)| (target(id), answer(1, Err(Cause::new(kind, id))));
            let answers = [("a", WrongLogin), ("b", other)].into_iter().map(failed).collect();
            assert_eq!(OwnerTally::of(&answers).confirmation(0).unwrap_err().kind, kind);
        }
    }

    #[test]
    fn a_node_that_answers_at_two_addresses_has_one_vote() {
        let mut answers = answers(&[("a", BEFORE)]);
        let seed = Target { id: None, ..target("seed") };
        answers.insert(seed, answer(2, Ok(view("a", BEFORE))));
        assert!(OwnerTally::of(&answers).confirmation(0).is_err());
    }

    #[test]
    fn a_primary_that_may_have_voted_for_a_replica_does_not_confirm_the_owner() {
        let reason = confirmed(&[("a", BEFORE), ("b", "!a:1 b c")]).unwrap_err();
        assert!(
            reason.message.contains("b:1 reports that a:1 with config epoch 1 is down"),
            "{reason}"
        );
    }

    #[test]
    fn of_two_majorities_the_one_with_the_larger_epoch_wins() {
        let split = [("c", AFTER), ("d", AFTER), ("a", BEFORE), ("b", BEFORE)];
        assert_eq!(confirmed(&split), Ok(("d".into(), at(1))));
    }

    #[test]
    fn seeds_of_different_clusters_are_refused() {
        let reason = confirmed(&[("a", "a:1"), ("x", "x:2")]).unwrap_err();
        assert!(reason.message.contains("different clusters"), "{reason}");
    }

    #[test]
    fn the_primaries_of_each_view_are_asked_and_the_replicas_of_an_only_shard() {
        let voters = |views: &[(&str, &str)]| hosts(OwnerTally::of(&answers(views)).voters());
        assert_eq!(voters(&[("x", BEFORE)]), "a b c");
        assert_eq!(voters(&[("a", BEFORE), ("b", AFTER)]), "a b c d");
        assert_eq!(voters(&[("x", "a:1")]), "a x");
    }

    #[test]
    fn a_seed_is_asked_until_its_primary_answers_at_an_announced_address() {
        let seed = Target { id: None, ..target("seed") };
        let answer = || answer(1, Ok(view("a", "a:1")));
        let mut answers = Answers::from([(seed, answer())]);
        assert_eq!(hosts(OwnerTally::of(&answers).voters()), "a seed");
        answers.insert(target("a"), answer());
        assert_eq!(hosts(OwnerTally::of(&answers).voters()), "a");
    }

    #[test]
    fn the_second_address_of_a_node_is_used_if_the_first_one_fails() {
        let mut answers = answers(&[("b", BEFORE), ("c", BEFORE)]);
        let address = |answers: &Answers| OwnerTally::of(answers).confirmation(0).unwrap().address;

        answers.insert(target("a"), answer(1, Err(Cause::other("no route"))));
        assert_eq!(hosts(OwnerTally::of(&answers).voters()), "a a.test b c");
        assert!(address(&answers).unwrap_err().message.starts_with("a:1: no route"));

        let by_name = Target { id: Some("a".into()), ..target("a.test") };
        answers.insert(by_name, answer(1, Ok(view("a", BEFORE))));
        assert_eq!(hosts(OwnerTally::of(&answers).voters()), "a.test b c");
        assert_eq!(address(&answers).unwrap().host, "a.test");
    }
}
