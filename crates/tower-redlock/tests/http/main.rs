//! The lock layer, locked arguments, fencing, `serve` and the client, as HTTP shows them.
#![allow(clippy::unwrap_used, clippy::expect_used, missing_docs)]

mod bodies;
mod client;
mod composition;
mod extractors;
mod fencing;
mod keys;
mod lifecycle;
mod network;
mod rejections;
mod shutdown;
#[path = "../support/mod.rs"]
mod support;
mod telemetry;

use std::time::Duration;

use http::Request;
use redlock_core::{Key, Redlock};
use serde::Deserialize;
use tower_redlock::{LockResource, RedlockLayer, idempotency, key};

#[derive(Deserialize)]
struct AccountId(String);

impl LockResource for AccountId {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("account:{}", self.0))
    }

    fn ttl(&self) -> Option<Duration> {
        Some(Duration::from_secs(7))
    }
}

fn keyed(redlock: &Redlock) -> RedlockLayer {
    RedlockLayer::new(redlock.clone(), key::header(idempotency::HEADER))
}

fn with_key(uri: &str, key: &str) -> http::request::Builder {
    Request::post(uri).header("idempotency-key", key)
}

async fn is_held(redlock: &Redlock, key: &str) -> bool {
    redlock.inspect(key).await.unwrap().held
}
