//! The reply of one node to `CLUSTER NODES`: the members of its cluster, and the owner of the hash
//! slot of the locks.
//!
//! `CLUSTER SHARDS` and `CLUSTER SLOTS` can't be used instead, because their replies lack the
//! config epoch.

use std::collections::HashSet;

use crate::config::NodeAddress;

/// The cluster as one node sees it.
#[derive(Debug)]
pub(super) struct View {
    pub(super) members: Vec<Member>,
    /// The id of the node that answered.
    pub(super) myself: String,
    /// Whether the node that answered is a [primary](Member::is_primary).
    pub(super) is_of_primary: bool,
    /// The member that serves the hash slot of the locks.
    pub(super) owner: Option<Member>,
}

/// A node of a cluster.
#[derive(Clone, Debug)]
pub(super) struct Member {
    pub(super) id: String,
    /// The addresses that the node announces, in the order in which to try them. The list may be
    /// empty in a cluster of a single node.
    pub(super) addresses: Vec<NodeAddress>,
    /// True if the node is a primary that serves at least one hash slot. Only such nodes vote in
    /// the elections of the cluster.
    pub(super) is_primary: bool,
    /// If the node is a replica, the id of its primary.
    pub(super) replica_of: Option<String>,
    /// Whether a majority of the primaries has found the node to be down.
    pub(super) has_failed: bool,
    pub(super) epoch: u64,
}

impl View {
    /// Parses a reply to `CLUSTER NODES`, and finds the owner of the hash slot `slot`. Returns
    /// `None` if `text` is not such a reply.
    pub(super) fn parse(text: &str, slot: u16, has_tls: bool) -> Option<Self> {
        let mut members = Vec::new();
        let mut myself = None;
        let mut owner = None;
        for line in text.lines().filter(|line| !line.is_empty()) {
            let words: Vec<&str> = line.split_whitespace().collect();
            let [id, address, flags, primary, _ping, _pong, epoch, _link, slots @ ..] = &*words
            else {
                return None;
            };
            let has_flag = |flag: &str| flags.split(',').any(|one| one == flag);
            // Skip the words in brackets, such as `[200->-b]`. They describe migrations of hash
            // slots, and during a migration the source node is still the owner.
            let slots = slots.iter().filter(|slots| !slots.starts_with('['));
            let slots: Vec<(u16, u16)> = slots.map(|slots| range(slots)).collect::<Option<_>>()?;
            let member = Member {
                id: (*id).to_owned(),
                addresses: announced(address, has_tls)?,
                is_primary: has_flag("master") && !slots.is_empty(),
                replica_of: (*primary != "-").then(|| (*primary).to_owned()),
                has_failed: has_flag("fail"),
                epoch: epoch.parse().ok()?,
            };
            if has_flag("myself") {
                myself = Some((member.id.clone(), member.is_primary));
            }
            if member.is_primary && slots.iter().any(|(from, to)| (from..=to).contains(&&slot)) {
                owner = Some(member.clone());
            }
            members.push(member);
        }
        let (myself, is_of_primary) = myself?;
        Some(Self { members, myself, is_of_primary, owner })
    }

    pub(super) fn member(&self, id: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    pub(super) fn primaries(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.is_primary)
    }

    /// The number of shards that have no replica.
    pub(super) fn bare_shards(&self) -> usize {
        let replicated: HashSet<_> =
            self.members.iter().filter_map(|one| one.replica_of.as_ref()).collect();
        self.primaries().filter(|primary| !replicated.contains(&primary.id)).count()
    }

    /// The replicas of the owner.
    pub(super) fn replicas(&self) -> impl Iterator<Item = &Member> {
        let owner = self.owner.as_ref().map(|owner| &owner.id);
        self.members.iter().filter(move |one| owner.is_some() && one.replica_of.as_ref() == owner)
    }
}

/// Parses a single hash slot such as `5`, or a range such as `0-5460`, into its first and last hash
/// slot.
fn range(slots: &str) -> Option<(u16, u16)> {
    let (from, to) = slots.split_once('-').unwrap_or((slots, slots));
    Some((from.parse().ok()?, to.parse().ok()?))
}

/// Parses the address field of a node, `ip:port@bus-port[,host name[,field=value…]]`, into the
/// addresses to try. With TLS the host name comes first, because certificates are usually issued
/// for names. Without TLS the IP address comes first, because the cluster's own redirects use IP
/// addresses by default.
fn announced(text: &str, has_tls: bool) -> Option<Vec<NodeAddress>> {
    let mut parts = text.split(',');
    let (ip, port) = parts.next()?.split('@').next()?.rsplit_once(':')?;
    let ip = ip.trim_matches(['[', ']']);
    let port = port.parse().ok()?;
    let name = parts.next().filter(|name| !name.contains('=') && *name != ip).unwrap_or_default();
    let hosts = if has_tls { [name, ip] } else { [ip, name] };
    let hosts = hosts.into_iter().filter(|host| !host.is_empty() && port > 0);
    Some(hosts.map(|host| NodeAddress { host: host.to_owned(), port }).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: &str = "\
        a 10.0.0.1:7000@17000 myself,master - 0 0 1 connected 0-99 200 [200->-b]\n\
        b 10.0.0.2:7000@17000 master,fail? - 0 0 2 connected 100-199 [200-<-a]\n\
        c 10.0.0.3:7000@17000 master,fail - 0 0 7 disconnected 201-300\n\
        d 10.0.0.4:7000@17000 slave a 0 0 1 connected\n\
        e :0@0 master,noaddr - 0 0 0 disconnected\n";

    fn parse(text: &str, slot: u16) -> Option<View> {
        View::parse(text, slot, false)
    }

    fn ids<'v>(members: impl Iterator<Item = &'v Member>) -> Vec<&'v str> {
        members.map(|member| &*member.id).collect()
    }

    #[test]
    fn the_owner_is_the_primary_that_has_the_slot_even_while_it_migrates() {
        let owner = |slot| {
            let owner = parse(NODES, slot).unwrap().owner?;
            Some((owner.id, owner.epoch, owner.has_failed))
        };

        for slot in [0, 99, 200] {
            assert_eq!(owner(slot), Some(("a".into(), 1, false)));
        }
        assert_eq!(owner(100), Some(("b".into(), 2, false)));
        assert_eq!(owner(300), Some(("c".into(), 7, true)));
        assert_eq!(owner(301), None);
    }

    #[test]
    fn replicas_and_nodes_without_slots_are_no_primaries() {
        let view = parse(NODES, 0).unwrap();
        assert_eq!(ids(view.primaries()), vec!["a", "b", "c"]);
        assert_eq!(ids(view.replicas()), vec!["d"]);
        assert_eq!(&*view.myself, "a");
        assert!(view.is_of_primary);
        assert_eq!(view.bare_shards(), 2);
    }

    #[test]
    fn a_node_announces_an_ip_address_a_host_name_or_both() {
        for (text, has_tls, expected) in [
            ("10.0.0.1:7@8", true, "10.0.0.1:7"),
            ("10.0.0.1:7", false, "10.0.0.1:7"),
            ("::1:7@8,", false, "[::1]:7"),
            ("10.0.0.1:7@8,,tls-port=0,shard-id=f", true, "10.0.0.1:7"),
            ("10.0.0.1:7@8,node-1,shard-id=f", true, "node-1:7 10.0.0.1:7"),
            ("10.0.0.1:7@8,node-1", false, "10.0.0.1:7 node-1:7"),
            ("node-1:7@8", true, "node-1:7"),
            (":0@0,node-1", false, ""),
            (":7@8", false, ""),
        ] {
            let addresses = announced(text, has_tls).unwrap();
            let addresses: Vec<String> = addresses.iter().map(NodeAddress::to_string).collect();
            assert_eq!(addresses.join(" "), expected, "{text}");
        }
    }

    #[test]
    fn another_reply_is_no_view() {
        for text in ["", "OK", &NODES.replace("myself,", ""), &NODES.replace("0-99", "0-x")] {
            assert!(parse(text, 0).is_none(), "{text}");
        }
    }
}
