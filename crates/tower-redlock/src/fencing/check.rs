//! The check of one request's token against the store.

use std::sync::Arc;

use redlock_core::{FencingToken, Key};

use crate::BoxFuture;
use crate::rejection::Rejection;

/// Calls `FenceStore::observe` for a resource and a token. Returns a rejection if the token is
/// stale or the store fails.
pub(super) type Observe =
    Arc<dyn Fn(Key, FencingToken) -> BoxFuture<Result<(), Rejection>> + Send + Sync>;

pub(super) struct Check {
    pub(super) observe: Observe,
    pub(super) resources: Vec<Key>,
    pub(super) token: FencingToken,
}

impl Check {
    pub(super) async fn run(&self) -> Result<(), Rejection> {
        for resource in &self.resources {
            (self.observe)(resource.clone(), self.token).await?;
        }
        Ok(())
    }
}
