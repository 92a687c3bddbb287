//! The buyer waits for the delay of `rerun_after`, and records age in virtual time.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

use axum::http::{Request, StatusCode, header::RETRY_AFTER};
use axum::middleware::map_response;
use axum::response::{Response, Result};
use axum::routing::{MethodRouter, post};
use axum::{BoxError, Router};
use redlock_core::Redlock;
use tokio::time::{sleep, timeout};
use tower_redlock::idempotency::{PendingRecord, Recovery};
use tower_redlock::records::{MemoryRecords, RecordId};
use tower_redlock_test::{Decision, Service, call, card, charge, find, pending_charges, retries};

use crate::reports::failure;
use crate::unusual_services::{App, layer};

const MINUTE: Duration = Duration::from_mins(1);

/// Pays at a provider that has no idempotency keys.
async fn pay_without_keys(record: PendingRecord) -> Result<StatusCode> {
    static CALLS: AtomicU64 = AtomicU64::new(0);
    let reference = &record.id().reference();
    let key = CALLS.fetch_add(1, Relaxed).to_string();
    let work = async {
        let found = if record.is_rerun() { find(reference).await? } else { None };
        let decision = match found {
            Some(decision) => decision,
            None => charge(&key, reference, card()).await?,
        };
        match decision {
            Decision::Paid => Ok(StatusCode::CREATED),
            Decision::Declined => Ok(StatusCode::PAYMENT_REQUIRED),
            _ => Err(StatusCode::BAD_GATEWAY.into()),
        }
    };
    record.run(work).await
}

fn with_delay(minutes: u32) -> impl Fn(Redlock, MemoryRecords) -> MethodRouter {
    move |redlock, records| {
        post(pay_without_keys).route_layer(layer(redlock, records).rerun_after(minutes * MINUTE))
    }
}

#[test]
fn a_provider_without_keys_charges_twice_if_the_delay_is_shorter_than_the_lag_of_its_search() {
    for minutes in [0, 30] {
        let message = failure(|| retries(|| App(1, with_delay(minutes))));

        assert!(message.starts_with("The buyer was charged 2 times"), "{message}");
        assert!(message.contains("because it lags by an hour"), "{message}");
        assert_eq!(message.contains("as `Retry-After` asks"), minutes > 0, "{message}");
    }
}

#[test]
fn a_delay_that_covers_only_the_lag_misses_a_late_charge() {
    let message = failure(|| retries(|| App(1, with_delay(60))));

    assert!(message.starts_with("The buyer was charged 2 times"), "{message}");
    assert!(message.contains("The delayed call `charge` arrives now"), "{message}");
}

#[test]
fn a_provider_without_keys_passes_with_a_delay_above_the_lag_of_its_search() {
    retries(|| App(1, with_delay(62)));
    pending_charges(|| App(0, with_delay(62)));
}

#[test]
fn a_delay_that_is_longer_than_each_pause_of_the_buyer_passes() {
    retries(|| App(1, with_delay(7 * 24 * 60)));
}

#[test]
fn the_buyer_also_waits_if_a_middleware_changes_the_status_or_drops_the_extensions() {
    let changes: [fn(&mut Response); 2] = [
        |response| *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE,
        |response| response.extensions_mut().clear(),
    ];
    for change in changes {
        let rewrite = map_response(move |mut response: Response| async move {
            if response.status() == StatusCode::CONFLICT {
                change(&mut response);
            }
            response
        });
        let route = |redlock, records| with_delay(30)(redlock, records).layer(rewrite.clone());

        let message = failure(|| retries(|| App(1, route)));

        assert!(message.starts_with("The buyer was charged 2 times"), "{message}");
    }
}

#[test]
#[should_panic(expected = "The buyer gets 409 Conflict")]
fn a_layer_that_never_reruns_does_not_pass() {
    let never = |redlock, records| layer(redlock, records).rerun_after(Duration::MAX);
    retries(|| App(1, |redlock, records| post(pay_without_keys).layer(never(redlock, records))));
}

#[test]
#[should_panic(expected = "no final answer")]
fn a_delay_that_never_ends_does_not_pass() {
    let pending = || call("check", || (StatusCode::CONFLICT, [(RETRY_AFTER, "60")]));
    retries(|| App(0, |_, _| post(pending)));
}

#[test]
fn a_handler_gets_the_real_date_of_the_first_run_after_each_delay() {
    let began = SystemTime::now() - Duration::from_secs(2);
    let pay = async move |record: PendingRecord| {
        assert!(record.unfinished_since().is_none_or(|since| since >= began));
        pay_without_keys(record).await
    };
    let delayed = |redlock, records| layer(redlock, records).rerun_after(62 * MINUTE);

    pending_charges(|| App(0, |redlock, records| post(pay).layer(delayed(redlock, records))));
}

/// A service whose handler waits for this time before it charges. Its recovery task aborts each
/// request for which the search finds nothing.
struct SlowHandler(Duration);

async fn abort_if_not_found(recovery: Recovery, id: RecordId) -> Result<(), BoxError> {
    if find(&id.reference()).await?.is_none()
        && let Some(request) = recovery.lock(&id).await?
    {
        request.abort().await?;
    }
    Ok(())
}

impl Service for SlowHandler {
    fn router(&self, redlock: Redlock, records: MemoryRecords) -> Router {
        let pause = self.0;
        let pay = async move |record: PendingRecord| {
            sleep(pause).await;
            pay_without_keys(record).await
        };
        let once = layer(redlock, records).rerun_after(62 * MINUTE);
        Router::new().route("/", post(pay).route_layer(once))
    }

    fn request(&self, _: &str) -> Request<String> {
        Request::post("/").body(String::new()).unwrap()
    }

    async fn job(&self, redlock: Redlock, records: MemoryRecords) -> Result<(), BoxError> {
        let task = layer(redlock, records).recovery().run(62 * MINUTE, abort_if_not_found);
        _ = timeout(Duration::from_secs(59), task).await;
        Ok(())
    }
}

mod long_runs {
    use super::*;

    #[test]
    fn a_provider_without_keys_survives_all_faults_with_a_delay_above_the_lag_of_its_search() {
        retries(|| App(2, with_delay(62)));
        pending_charges(|| App(1, with_delay(62)));
    }

    #[test]
    fn a_recovery_task_passes_beside_a_delay_and_a_slow_handler() {
        pending_charges(|| SlowHandler(MINUTE));
    }
}
