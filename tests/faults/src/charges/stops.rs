//! Notices whose handler a layer has stopped. Those keys stay locked for one TTL on purpose, so the
//! checks for keys that are left behind have to pass over them, and over no other.
//!
//! The layers log the keys of a lost lock, also if its client has left or its handler has returned.

use std::collections::HashMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tower_redlock::layer::RejectionKind;
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

/// The time in which the servers learn for how long they have to keep a key.
const ROUND_TRIPS: Duration = Duration::from_millis(200);

/// A subscriber for layers with `log_keys`.
#[derive(Clone, Debug)]
pub(super) struct Stops {
    ttl: Duration,
    kept_until: Arc<Mutex<HashMap<String, Instant>>>,
}

impl Stops {
    pub(super) fn new(ttl: Duration) -> Self {
        Self { ttl, kept_until: Arc::default() }
    }

    /// Returns the keys that may still be locked for a stopped handler.
    pub(super) fn kept_keys(&self) -> Vec<String> {
        let mut kept_until = self.kept_until.lock();
        kept_until.retain(|_, until| *until > Instant::now());
        kept_until.keys().cloned().collect()
    }
}

impl Subscriber for Stops {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let has_field = |name| metadata.fields().field(name).is_some();
        metadata.is_event() && has_field("kind") && has_field("key")
    }

    fn event(&self, event: &Event<'_>) {
        let mut fields = HashMap::new();
        event.record(&mut |field: &Field, value: &dyn Debug| {
            fields.insert(field.name(), format!("{value:?}"));
        });
        let is_loss = fields.get("kind") == Some(&format!("{:?}", RejectionKind::Lost));
        if is_loss && let Some(keys) = fields.get("key") {
            let until = Instant::now() + self.ttl + ROUND_TRIPS;
            self.kept_until.lock().extend(keys.split(' ').map(|key| (key.to_owned(), until)));
        }
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use axum::Router;
    use axum::body::Body;
    use axum::http::Request;
    use axum::routing::post;
    use redlock_core::Redlock;
    use redlock_tests::{LONG_TTL, own_process};
    use tower::ServiceExt;
    use tower_redlock::{RedlockLayer, key};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_key_of_a_stopped_handler_is_kept() {
        own_process!();
        let stops = Stops::new(LONG_TTL);
        tracing::subscriber::set_global_default(stops.clone()).unwrap();
        let redlock = Redlock::in_memory();
        let _held = redlock.lock("path:/locked").await.unwrap();
        let layer = RedlockLayer::new(redlock, key::path()).log_keys(true);
        let app = Router::new()
            .route("/hangs", post(pending::<()>))
            .fallback(async || ())
            .layer(layer.max_hold(Duration::from_secs(1)).unwrap());

        for path in ["/returns", "/hangs", "/locked"] {
            let request = Request::post(path).body(Body::empty()).unwrap();
            app.clone().oneshot(request).await.unwrap();
        }

        assert_eq!(stops.kept_keys(), ["path:/hangs"]);
    }
}
