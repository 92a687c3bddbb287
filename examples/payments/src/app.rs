//! The routes of the service, their layers, and the state that they share.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::middleware::{from_fn_with_state, map_response};
use axum::routing::{get, post};
use metrics_exporter_prometheus::PrometheusHandle;
use redlock_core::LockError;
use tower_http::catch_panic::CatchPanicLayer;
use tower_http::csrf::CsrfLayer;
use tower_http::trace::TraceLayer;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::read_body::ReadBodyLayer;
use tower_redlock::{Redlock, RedlockLayer};

use crate::demo::Demo;
use crate::events::Feed;
use crate::extract::tenant;
use crate::hosts::Hosts;
use crate::provider::Provider;
use crate::store::Store;
use crate::{accounts, demo, events, health, hosts, page, payments, problem, telemetry};

const MAX_BODY: usize = 64 * 1024;
const MAX_BODY_TIME: Duration = Duration::from_secs(10);

/// A withdrawal is stopped after this time. It is far longer than the time limit of the store, so
/// only a handler that hangs reaches it.
const MAX_WITHDRAWAL_TIME: Duration = Duration::from_secs(120);

/// The state of the service. Clones are cheap and share it.
#[derive(Clone)]
pub(crate) struct App {
    pub(crate) store: Store,
    pub(crate) provider: Provider,
    pub(crate) redlock: Redlock,
    pub(crate) feed: Arc<Feed>,
    pub(crate) metrics: PrometheusHandle,
    pub(crate) demo: Demo,
    pub(crate) hosts: Arc<Hosts>,
}

impl App {
    /// Returns the layer that handles each request with an idempotency key once.
    pub(crate) fn handle_once(&self) -> IdempotencyLayer {
        // ANCHOR: handle_once
        IdempotencyLayer::new(self.redlock.clone(), self.store.records.clone())
            // Two tenants may choose the same key.
            .caller(|parts: &Parts| tenant(parts).map(|tenant| tenant.to_string()))
            // The retry of an interrupted request runs the handler again. The handler
            // has to look for an earlier charge by its `PendingRecord`, or it charges twice.
            // Zero is safe only because this provider has idempotency keys.
            .rerun_after(Duration::ZERO)
            // Responses never expire, so a key never charges a second time.
            .keep_for(Duration::MAX)
            // Only final results are stored. After other errors, the client may retry.
            .record_if(|response| {
                response.status.is_success() || response.status == StatusCode::PAYMENT_REQUIRED
            })
        // ANCHOR_END: handle_once
    }

    pub(crate) fn routes(self) -> Result<Router, LockError> {
        // ANCHOR: pay_route
        // The layer locks the `Idempotency-Key` while the handler runs. A duplicate
        // gets 423 during that time, and the stored response afterwards.
        let pay_once = post(payments::pay).layer(self.handle_once());
        // ANCHOR_END: pay_route

        // A withdrawal and its response are saved in one transaction. If there is no response,
        // nothing was withdrawn, so an interrupted request may run again.
        let withdraw_once = self.handle_once().safe_to_repeat();

        // Withdrawals lock their account. The handler does that with its argument
        // `Locked<Path<Name>>`, so this layer only provides the locks. A withdrawal finishes even
        // if its client disconnects. A withdrawal that hangs is stopped, so that its account is
        // unlocked.
        let provide_locks =
            RedlockLayer::scope_only(self.redlock.clone()).finish_within(MAX_WITHDRAWAL_TIME)?;

        // The telemetry layer wraps the lock, so that it also counts requests that get 423.
        let record = from_fn_with_state(self.clone(), telemetry::record);

        let routes = Router::new()
            .route("/", get(page::show))
            .route("/payments", pay_once.layer(record))
            .route("/payments/{id}", get(payments::show))
            .route("/accounts/{id}", get(accounts::show))
            .route("/accounts/{id}/ledger", get(accounts::ledger))
            .route(
                "/accounts/{id}/withdrawals",
                post(accounts::withdraw).layer((withdraw_once, provide_locks)),
            )
            .route("/healthz", get(health::alive))
            .route("/ready", get(health::ready))
            .route("/metrics", get(async |app: State<Self>| app.metrics.render()))
            .route("/events", get(events::show))
            .merge(demo::routes(&self)?)
            // The body is read before a key is locked, so a slow client holds no lock.
            .layer(ReadBodyLayer::new(MAX_BODY, MAX_BODY_TIME))
            .layer(CatchPanicLayer::new())
            // This layer keeps pages of other sites from using a user's browser to pay or to stop a
            // server.
            .layer(CsrfLayer::new())
            .layer(from_fn_with_state(self.clone(), hosts::check))
            .layer(map_response(problem::from_text))
            .layer(TraceLayer::new_for_http())
            .with_state(self);
        Ok(routes)
    }
}
