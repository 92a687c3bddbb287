//! The network: a proxy for each pair of client and server.

use futures_util::future::join_all;
use redlock_tests::{Fleet, Proxy, RedisServer};

use super::lost_releases::ReleaseSpoiler;
use super::{Fault, Kind, Options};

#[derive(Debug)]
pub(crate) struct Network {
    /// By client, then by server. Empty if nothing affects the network.
    proxies: Vec<Vec<Proxy>>,
    /// In front of the proxies, in the same order. Empty unless releases have to be lost.
    spoilers: Vec<Vec<ReleaseSpoiler>>,
    servers: Vec<String>,
}

impl Network {
    pub(crate) async fn start(fleet: &Fleet, options: &Options) -> Self {
        let is_reliable = options.kinds().into_iter().all(Kind::ends_soon);
        let clients = if is_reliable && !options.lose_releases { 0 } else { options.clients };
        let of_a_client = || join_all(fleet.iter().map(Proxy::in_front_of));
        let proxies = join_all((0..clients).map(|_| of_a_client())).await;
        let mut spoilers = Vec::new();
        if options.lose_releases {
            for proxies in &proxies {
                spoilers.push(join_all(proxies.iter().map(ReleaseSpoiler::in_front_of)).await);
            }
        }
        Self { proxies, spoilers, servers: fleet.urls() }
    }

    /// The URLs of the servers for a client.
    pub(crate) fn urls(&self, client: usize) -> Vec<String> {
        if let Some(spoilers) = self.spoilers.get(client) {
            return spoilers.iter().map(ReleaseSpoiler::url).collect();
        }
        match self.proxies.get(client) {
            Some(proxies) => proxies.iter().map(Proxy::url).collect(),
            None => self.servers.clone(),
        }
    }

    /// The proxies that a fault affects.
    fn touched(&self, fault: &Fault) -> impl Iterator<Item = &Proxy> {
        let server = fault.server;
        let only = fault.client;
        let clients = self.proxies.iter().enumerate();
        clients
            .filter(move |(client, _)| only.is_none_or(|only| *client == only))
            .map(move |(_, proxies)| &proxies[server])
    }

    /// Starts a fault of the network.
    pub(crate) async fn disturb(&self, fault: &Fault) {
        for proxy in self.touched(fault) {
            match fault.kind {
                Kind::Cut => proxy.cut().await,
                Kind::Late => proxy.hold_open_connections(),
                Kind::DropReply => proxy.drop_replies(),
                Kind::Delay if fault.to_server => proxy.delay_requests(fault.delay),
                Kind::Delay => proxy.delay_replies(fault.delay),
                other => unreachable!("{other:?} is no fault of the network"),
            }
        }
    }

    /// Lets the addresses of a server lead to these servers in turn.
    pub(crate) async fn lead_to(&self, fault: &Fault, servers: &[&RedisServer]) {
        join_all(self.touched(fault).map(|proxy| proxy.lead_to(servers))).await;
    }

    /// Lets the addresses of a server lead to another server for all clients.
    pub(crate) async fn lead_all_to(&self, fault: &Fault, server: &RedisServer) {
        self.lead_to(&Fault { client: None, ..*fault }, &[server]).await;
    }

    /// Breaks the connections of all clients to a server. Nothing passes on new ones either.
    pub(crate) async fn disconnect(&self, fault: &Fault) {
        for proxies in &self.proxies {
            proxies[fault.server].blackhole();
            proxies[fault.server].cut().await;
        }
    }

    /// Lets all clients reach a server again.
    pub(crate) fn connect(&self, fault: &Fault) {
        self.heal(&Fault { client: None, ..*fault });
    }

    /// Ends a fault of the network.
    pub(crate) fn heal(&self, fault: &Fault) {
        self.touched(fault).for_each(Proxy::pass);
    }
}
