//! Simulates the notifications that `CLIENT TRACKING` sends when a key changes. A key that merely
//! expires causes no notification here.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture};
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::message::Content;
use super::server::{Accepted, Server, SimulatedState};
use crate::key::Key;
use crate::node::Watch;
use crate::token::Token;

/// The watches of each key. A watch is stored as a pair: the token that the key had when the watch
/// last read it (`None` if the key was free), and a sender. Dropping the sender notifies the watch.
pub(super) type Tracked = HashMap<Key, Vec<(Option<Token>, oneshot::Sender<()>)>>;

impl SimulatedState {
    /// Notifies each watch whose key appears in the `executed` message, if the token of the key
    /// differs from the one that the watch has read.
    pub(super) fn notify(&mut self, executed: &Content, micros: u64) {
        let (Content::Votes { votes: batch, .. }
        | Content::Script(batch, _)
        | Content::Plain(batch)) = executed
        else {
            return;
        };
        for request in batch {
            if let Some(watches) = self.tracked.get_mut(&request.key) {
                let token = self.dataset.token_of(&request.key, micros / 1_000);
                watches.retain(|(read, watch)| !watch.is_closed() && read.as_ref() == token);
            }
        }
    }
}

/// Watches one key on a simulated server, for a request that waits until the key is free.
pub(super) struct SimulatedWatch {
    server: Arc<Server>,
    key: Key,
    distance: Duration,
    connection: Accepted,
    changed: Option<oneshot::Receiver<()>>,
}

impl SimulatedWatch {
    pub(super) fn new(server: &Arc<Server>, key: &Key, distance: Duration) -> Self {
        let connection = server.accept();
        Self { server: Arc::clone(server), key: key.clone(), distance, connection, changed: None }
    }

    async fn cross_the_network(&self) {
        let latency = self.server.state.lock().faults.delay.saturating_add(self.distance);
        sleep(latency).await;
    }
}

impl Watch for SimulatedWatch {
    fn is_free(&mut self) -> BoxFuture<'_, Option<bool>> {
        Box::pin(async {
            self.cross_the_network().await;
            while self.server.state.lock().faults.paused {
                self.server.changed.notified().await;
            }
            let (sender, changed) = oneshot::channel();
            self.connection = self.server.accept();
            self.changed = Some(changed);
            let is_free = {
                let mut state = self.server.state.lock();
                let now = state.micros(self.server.began) / 1_000;
                let token = state.dataset.token_of(&self.key, now).cloned();
                let is_free = token.is_none();
                state.tracked.entry(self.key.clone()).or_default().push((token, sender));
                is_free
            };
            self.cross_the_network().await;
            Some(is_free)
        })
    }

    fn changed(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            tokio::select! {
                biased;
                _ = OptionFuture::from(self.changed.take()) => {}
                () = self.server.cut(self.connection) => {}
            }
            self.cross_the_network().await;
        })
    }
}
