//! Writes that are still in the kernel when the store gives up their connection.

use std::fs;

use axum::Router;
use axum::response::Response;
use http::request::Parts;
use redlock_core::Redlock;
use redlock_tests::{
    HANG, RedisServer, Sentinels, eventually, guarded_config, plain_config, provision,
};
use tower_redlock::idempotency::{EXPIRES_IN, IdempotencyLayer};
use tower_redlock::records::{Persistence, RecordStore, RedisRecords};

use super::firewall::Firewall;
use super::payment;
use crate::support::Gate;
use crate::test_store::Observed;
use crate::{Work, is_replayed, keyed, send};

/// The state of an open connection in `/proc/net/tcp`.
const ESTABLISHED: &str = "01";

/// Records behind Sentinels, and locks on another server.
struct Servers {
    sentinels: Sentinels,
    records: RedisRecords,
    redlock: Redlock,
    _locks: RedisServer,
}

impl Servers {
    async fn start() -> Self {
        let sentinels = Sentinels::start().await;
        let connect =
            async || RedisRecords::connect(&sentinels.url(), Persistence::NotRequired).await;
        let records = eventually(HANG, "the primary", connect).await.key_prefix("");
        let locks = RedisServer::start().await;
        let redlock = Redlock::new(guarded_config([locks.url()]).build().unwrap());
        provision(&redlock).await;
        Self { sentinels, records, redlock, _locks: locks }
    }

    fn layer<T: RecordStore>(&self, records: T) -> IdempotencyLayer {
        IdempotencyLayer::new(self.redlock.clone(), records).caller(|_: &Parts| "alice")
    }

    /// Returns the local port of the store's connection, which is the only one that runs scripts.
    async fn port_of_store(&self) -> u16 {
        let app = Work::ungated().app(self.layer(self.records.clone()));
        let primary = self.sentinels.primary().await;
        eventually(HANG, "the store's connection", async || {
            send(&app, payment(), "").await;
            let clients: String = primary.try_run("CLIENT LIST").await.ok()?;
            let store = clients.lines().find(|client| client.contains(" cmd=evalsha "))?;
            let (_, address) = store.split_once(" addr=127.0.0.1:")?;
            address.split(' ').next()?.parse().ok()
        })
        .await
    }

    /// Sends a payment, and cuts the store off from its primary and its Sentinels while the payment
    /// waits at the gate. Only the store's old connection stays cut off. Returns the first
    /// response, and the port of that connection.
    async fn pay_through_a_cut(
        &self,
        firewall: &Firewall,
        app: &Router,
        gate: &Gate,
    ) -> (Response, u16) {
        let port = self.port_of_store().await;
        let cut = async {
            gate.entered().await;
            firewall.mute(port);
            for sentinel in self.sentinels.ports() {
                firewall.cut_off(sentinel);
            }
            gate.open();
        };
        let (response, ()) = tokio::join!(send(app, keyed("k"), ""), cut);
        let is_given_up = async || socket_at(port).is_none_or(|(state, _)| state != ESTABLISHED);
        eventually(HANG, "the store gives up its connection", is_given_up).await;
        firewall.recover();
        (response, port)
    }
}

/// Returns the state of the socket with this local port, and its unacknowledged bytes.
fn socket_at(port: u16) -> Option<(String, u32)> {
    let sockets = fs::read_to_string("/proc/net/tcp").unwrap();
    let address = format!("0100007F:{port:04X}");
    sockets.lines().find_map(|line| {
        let [_, local, _, state, queues, ..] = line.split_whitespace().collect::<Vec<_>>()[..]
        else {
            return None;
        };
        let (unacknowledged, _) = queues.split_once(':')?;
        let unacknowledged = u32::from_str_radix(unacknowledged, 16).ok()?;
        (local == address).then(|| (state.to_owned(), unacknowledged))
    })
}

#[tokio::test]
#[ignore = "needs nftables and user namespaces: run by .ci/full"]
async fn an_attempt_does_not_arrive_after_its_removal() {
    let Some(firewall) = Firewall::in_own_network() else { return };
    let servers = Servers::start().await;
    let work = Work::ungated();
    let gate = Gate::default();
    let layer = servers.layer(Observed { store: servers.records.clone(), observer: gate.clone() });
    let app = work.app(layer.clone());

    let (first, port) = servers.pay_through_a_cut(&firewall, &app, &gate).await;
    layer.detached().finished().await;
    firewall.unmute_all();
    let is_empty = async || socket_at(port).is_none_or(|(_, unacknowledged)| unacknowledged == 0);
    eventually(HANG, "the kernel has nothing left to send", is_empty).await;
    let retry = eventually(HANG, "a final answer", async || {
        let status = send(&app, keyed("k"), "").await.status().as_u16();
        (![423, 503].contains(&status)).then_some(status)
    })
    .await;

    assert_eq!(first.status(), 503);
    assert_eq!(retry, 201);
    assert_eq!(work.times(), 1);
}

#[tokio::test]
#[ignore = "needs nftables and user namespaces: run by .ci/full"]
async fn a_response_whose_write_never_arrives_is_saved_by_its_repetition() {
    let Some(firewall) = Firewall::in_own_network() else { return };
    let servers = Servers::start().await;
    let work = Work::default();
    let layer = servers.layer(servers.records.clone());
    let app = work.app(layer.clone());

    let (first, _) = servers.pay_through_a_cut(&firewall, &app, &work.gate).await;
    layer.detached().finished().await;
    let retry = send(&app, keyed("k"), "").await;

    assert_eq!(first.status(), 201);
    assert!(!first.headers().contains_key(EXPIRES_IN));
    assert!(is_replayed(&retry));
    assert_eq!(work.times(), 1);
}

#[tokio::test]
#[ignore = "needs nftables and user namespaces: run by .ci/full"]
async fn with_plain_locks_a_removal_arrives_although_its_packets_are_lost_until_the_response() {
    let Some(firewall) = Firewall::in_own_network() else { return };
    let locks = RedisServer::start().await;
    let server = RedisServer::start().await;
    let redlock = Redlock::new(plain_config([locks.url()]).build().unwrap());
    let records = RedisRecords::connect(&server.url(), Persistence::NotRequired).await.unwrap();
    let layer = IdempotencyLayer::new(redlock, records).caller(|_: &Parts| "alice");
    let layer = layer.record_if(|response| response.status != 429);
    let work = Work::default();
    let app = work.app(layer.clone());

    let cut = async {
        work.gate.entered().await;
        firewall.cut_off(server.port());
        work.gate.open();
    };
    let (first, ()) = tokio::join!(send(&app, keyed("k").header("answer", 429), ""), cut);
    firewall.recover();
    layer.detached().finished().await;
    let retry = eventually(HANG, "a final answer", async || {
        let status = send(&app, keyed("k"), "").await.status().as_u16();
        (![423, 503].contains(&status)).then_some(status)
    })
    .await;

    assert_eq!(first.status(), 429);
    assert_eq!(retry, 201);
}
