//! Chooses the addresses at which a cluster node is asked for `CLUSTER NODES`, and the address that
//! connections for lock commands use. This module does no I/O.
//!
//! A node is identified by its id, because its address is uncertain. After a restart at another IP
//! address, a node still lists its previous address in its own `CLUSTER NODES`. Behind a forwarded
//! port, no node lists the address that this process needs. So the possible addresses are tried in
//! turn, and a working address is kept for as long as the node answers there.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use super::view::{Member, View};
use crate::cause::{Cause, CauseKind};
use crate::clock::Moment;
use crate::config::NodeAddress;

/// An address to which `CLUSTER NODES` is sent, and the node that is expected there.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Target {
    pub(super) address: NodeAddress,
    /// The id of the node that has to answer. `None` for a seed (an address from the URL), where
    /// any node may answer.
    pub(super) id: Option<String>,
}

/// The last answer of a node.
#[derive(Debug)]
pub(super) struct Answer {
    /// When the query was sent. `view` is at least this recent.
    pub(super) sent_at: Moment,
    pub(super) view: Result<View, Cause>,
    /// If the target is a seed whose host name resolves to several IP addresses, these addresses.
    /// Each may belong to a different node.
    pub(super) other_addresses: Vec<NodeAddress>,
}

/// The last answer of each target. The map is sorted, so that decisions are deterministic.
pub(super) type Answers = BTreeMap<Target, Answer>;

/// What the last answers show about the addresses of the nodes.
pub(super) struct Routes<'a> {
    answers: &'a Answers,
    /// For each node id, the target at which that node has answered. Answers at the address of a
    /// seed do not count, because the next connection to a seed may reach another node.
    reached: HashMap<&'a str, &'a Target>,
}

impl<'a> Routes<'a> {
    pub(super) fn of(answers: &'a Answers) -> Self {
        let reached =
            views(answers).filter_map(|(target, _)| Some((target.id.as_deref()?, target)));
        Self { answers, reached: reached.collect() }
    }

    /// Returns the targets of the next queries for `member`. If the member has answered at one of
    /// its possible addresses (see [`to_try`](Self::to_try)), that address is the only target.
    ///
    /// Otherwise the targets are its possible addresses up to and including the first untried one,
    /// so that each failure adds one address. For example, if the addresses are A, B and C, and A
    /// has failed, the targets are A and B. The seeds at which the member has answered are added
    /// too.
    pub(super) fn targets_of(&self, member: &Member) -> Vec<Target> {
        if let Some(&reached) = self.reached.get(&*member.id) {
            return vec![reached.clone()];
        }
        let mut targets = self.to_try(member);
        let untried = targets.iter().position(|target| !self.answers.contains_key(target));
        targets.truncate(untried.map_or(usize::MAX, |untried| untried + 1));
        targets.extend(self.seeds_of(member).cloned());
        targets
    }

    /// Returns the address for lock connections to a member, or the reason why there is none. The
    /// address of a seed is used only after all other addresses have failed.
    pub(super) fn address_of(&self, member: &Member) -> Result<NodeAddress, Cause> {
        if let Some(reached) = self.reached.get(&*member.id) {
            return Ok(reached.address.clone());
        }
        let targets = self.to_try(member);
        // Prefer a seed with an IP address, because a host name may resolve to other nodes too.
        let is_name = |seed: &&Target| seed.address.host.parse::<IpAddr>().is_err();
        if targets.iter().all(|target| self.answers.contains_key(target))
            && let Some(seed) = self.seeds_of(member).min_by_key(is_name)
        {
            return Ok(seed.address.clone());
        }
        let failures = targets.iter().map(|target| {
            let failure = self.answers.get(target).and_then(|answer| answer.view.as_ref().err());
            let failure = failure
                .cloned()
                .unwrap_or_else(|| Cause::new(CauseKind::TimedOut, "no answer so far"));
            failure.reworded(format!("{}: {failure}", target.address))
        });
        let failures = failures.reduce(|all, next| {
            // Report the failure as permanent only if the failures at all addresses are permanent.
            let kind = if all.kind.is_permanent() { next.kind } else { all.kind };
            Cause::new(kind, format!("{all}; {next}"))
        });
        Err(failures.unwrap_or_else(|| Cause::other("it announces no address")))
    }

    /// Returns the first address that a member announces, if a query to that address has failed and
    /// the member has answered at no other announced address.
    pub(super) fn unreached(&self, member: &Member) -> Option<NodeAddress> {
        let target =
            Target { address: member.addresses.first()?.clone(), id: Some(member.id.clone()) };
        let has_failed = self.answers.get(&target).is_some_and(|answer| answer.view.is_err());
        (has_failed && !self.reached.contains_key(&*member.id)).then_some(target.address)
    }

    /// Returns a copy of `member` to store for later searches. If the member has answered at an
    /// address, the copy lists that address first.
    pub(super) fn to_remember(&self, member: &Member) -> Member {
        let mut member = member.clone();
        if let Some(reached) = self.reached.get(&*member.id) {
            member.addresses.insert(0, reached.address.clone());
        }
        member
    }

    /// Returns the possible addresses of a member, the most likely first: the addresses that other
    /// nodes list for it, those that it lists itself, and its port on the host of a seed.
    fn to_try(&self, member: &Member) -> Vec<Target> {
        let lines = |is_own: bool| {
            let views =
                views(self.answers).filter(move |(_, view)| (view.myself == member.id) == is_own);
            views.filter_map(|(_, view)| view.member(&member.id))
        };
        let lines = lines(false).chain([member]).chain(lines(true));
        let announced: Vec<&NodeAddress> = lines.flat_map(|line| &line.addresses).collect();
        let port = announced.first().map(|address| address.port);
        let on_seeds = self.seeds_with_another_host().filter_map(|seed| {
            let port = port.filter(|port| *port != seed.port)?;
            Some(NodeAddress { host: seed.host.clone(), port })
        });
        let mut targets: Vec<Target> = Vec::new();
        for address in announced.into_iter().cloned().chain(on_seeds) {
            if targets.iter().all(|earlier| earlier.address != address) {
                targets.push(Target { address, id: Some(member.id.clone()) });
            }
        }
        targets
    }

    /// Returns the seeds that seem to be forwarded ports, such as those that Docker publishes. The
    /// node behind such a seed announces the same port number on another host, but has answered
    /// only at the seed's address.
    ///
    /// For example, if the node behind the seed `localhost:7000` announces `172.17.0.2:7000`, then
    /// a node that announces `172.17.0.3:7001` is also tried at `localhost:7001`. Ports are guessed
    /// like this only on the host of such a seed. On any other host, they may belong to an
    /// unrelated server, which must not get our credentials.
    fn seeds_with_another_host(&self) -> impl Iterator<Item = &'a NodeAddress> {
        self.seeds().filter_map(|(Target { address: seed, .. }, view)| {
            let own = &view.member(&view.myself)?.addresses;
            let has_other_host = !own.contains(seed) && own.iter().any(|one| one.port == seed.port);
            let reached = self.reached.get(&*view.myself);
            (has_other_host && reached.is_none_or(|one| one.address == *seed)).then_some(seed)
        })
    }

    fn seeds_of(&self, member: &Member) -> impl Iterator<Item = &'a Target> {
        self.seeds().filter(|(_, view)| view.myself == member.id).map(|(seed, _)| seed)
    }

    fn seeds(&self) -> impl Iterator<Item = (&'a Target, &'a View)> + use<'a> {
        views(self.answers).filter(|(target, _)| target.id.is_none())
    }
}

fn views(answers: &Answers) -> impl Iterator<Item = (&Target, &View)> {
    answers.iter().filter_map(|(target, answer)| Some((target, answer.view.as_ref().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The addresses of the nodes `a` and `b`, before and after `a` has moved.
    const BEFORE: [&str; 2] = ["old:1", "b:2"];
    const MOVED: [&str; 2] = ["new:1", "b:2"];

    fn target(address: &str, id: Option<&str>) -> Target {
        let (host, port) = address.split_once(':').unwrap();
        let address = NodeAddress { host: host.into(), port: port.parse().unwrap() };
        Target { address, id: id.map(Into::into) }
    }

    fn view(myself: &str, addresses: [&str; 2]) -> View {
        let line = |(id, address): (&str, &str)| {
            let me = if id == myself { "myself," } else { "" };
            format!("{id} {address}@9 {me}master - 0 0 1 connected 0\n")
        };
        let text: String = ["a", "b"].into_iter().zip(addresses).map(line).collect();
        View::parse(&text, 0, false).unwrap()
    }

    fn answer(view: Result<View, Cause>) -> Answer {
        Answer { sent_at: Moment::default(), view, other_addresses: Vec::new() }
    }

    fn fail(answers: &mut Answers, address: &str) {
        answers.insert(target(address, Some("a")), answer(Err(Cause::other("no route"))));
    }

    /// Formats the addresses at which `a` is asked. After an arrow follows the result of
    /// `address_of`.
    fn plan(answers: &Answers) -> String {
        let routes = Routes::of(answers);
        let a = &view("a", BEFORE).members[0];
        let asked = routes.targets_of(a).into_iter().map(|one| one.address.to_string());
        let used =
            routes.address_of(a).map_or_else(|why| why.to_string(), |address| address.to_string());
        format!("{} -> {used}", asked.collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn the_address_that_others_name_is_tried_first_and_kept_whatever_any_node_says_later() {
        let mut answers = Answers::from([(target("b:2", Some("b")), answer(Ok(view("b", MOVED))))]);
        assert!(plan(&answers).starts_with("new:1 -> new:1: no answer so far"));

        answers.insert(target("new:1", Some("a")), answer(Ok(view("a", BEFORE))));
        answers.insert(target("b:2", Some("b")), answer(Ok(view("b", BEFORE))));
        assert_eq!(plan(&answers), "new:1 -> new:1");

        let remembered = Routes::of(&answers).to_remember(&view("a", BEFORE).members[0]);
        assert_eq!(remembered.addresses[0].to_string(), "new:1");
    }

    #[test]
    fn the_next_address_is_tried_after_the_earlier_ones_have_failed() {
        let mut answers = Answers::from([(target("b:2", Some("b")), answer(Ok(view("b", MOVED))))]);
        fail(&mut answers, "new:1");
        assert_eq!(plan(&answers), "new:1 old:1 -> new:1: no route; old:1: no answer so far");
    }

    #[test]
    fn a_seed_is_used_only_while_all_announced_addresses_fail_and_a_name_last() {
        let seed = |address| (target(address, None), answer(Ok(view("a", BEFORE))));
        let mut answers = Answers::from([seed("0-name:7"), seed("10.0.0.1:7")]);
        assert_eq!(plan(&answers), "old:1 0-name:7 10.0.0.1:7 -> old:1: no answer so far");

        fail(&mut answers, "old:1");
        assert_eq!(plan(&answers), "old:1 0-name:7 10.0.0.1:7 -> 10.0.0.1:7");

        answers.insert(target("old:1", Some("a")), answer(Ok(view("a", BEFORE))));
        assert_eq!(plan(&answers), "old:1 -> old:1");
    }

    #[test]
    fn the_host_of_a_seed_is_tried_only_if_that_seed_has_the_announced_port_on_another_host() {
        for (seed, reached_at, is_tried) in [
            ("host:2", None, true),
            ("host:2", Some("host:2"), true),
            ("host:2", Some("b:2"), false),
            ("host:7", None, false),
            ("b:2", None, false),
        ] {
            let of_b = || answer(Ok(view("b", BEFORE)));
            let mut answers = Answers::from([(target(seed, None), of_b())]);
            answers.extend(reached_at.map(|address| (target(address, Some("b")), of_b())));
            fail(&mut answers, "old:1");
            let expected = if is_tried { "old:1 host:1 ->" } else { "old:1 ->" };
            assert!(plan(&answers).starts_with(expected), "{seed}: {}", plan(&answers));
        }
    }
}
