//! Correct services with middleware, locks, pauses or rules for their keys raise no false alarm.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, Request, State};
use axum::http::{HeaderMap, StatusCode, request::Parts};
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use axum::routing::{MethodRouter, post};
use redlock_core::Redlock;
use tokio::time::{Instant, sleep};
use tower_redlock::idempotency::{IdempotencyLayer, PendingRecord};
use tower_redlock::records::MemoryRecords;
use tower_redlock::{RedlockLayer, key};
use tower_redlock_test::{
    Decision, NoAnswer, Service, call, card, charge, find, retries, second_clicks,
};

use crate::reports::failure;
use crate::wrong_handlers::right;

/// A number of faults, and a function that builds the route.
pub(crate) struct App<F: Fn(Redlock, MemoryRecords) -> MethodRouter>(
    pub(crate) usize,
    pub(crate) F,
);

impl<F: Fn(Redlock, MemoryRecords) -> MethodRouter> Service for App<F> {
    fn router(&self, redlock: Redlock, records: MemoryRecords) -> Router {
        Router::new().route("/{card}", self.1(redlock, records))
    }

    fn request(&self, card: &str) -> Request<String> {
        Request::post(format!("/{card}")).body(String::new()).unwrap()
    }

    fn max_faults(&self) -> Option<usize> {
        Some(self.0)
    }
}

pub(crate) fn layer(redlock: Redlock, records: MemoryRecords) -> IdempotencyLayer {
    IdempotencyLayer::new(redlock, records)
        .caller(|_: &Parts| "alice")
        .rerun_after(Duration::ZERO)
        .keep_for(Duration::MAX)
}

/// The card that is paying the order or has paid it. It also serves as the reference.
type Order = Arc<Mutex<Option<String>>>;

async fn pay_order(order: &Order, own: &str) -> Result<StatusCode, NoAnswer> {
    assert_eq!(card(), own);
    loop {
        let held = order.lock().unwrap().get_or_insert_with(|| own.to_owned()).clone();
        let decision = match find(&held).await? {
            Some(decision) => decision,
            None => charge(&held, &held, &held).await?,
        };
        if decision == Decision::Paid {
            return Ok(StatusCode::OK);
        }
        order.lock().unwrap().take_if(|card| *card == held);
        if held == own {
            return Ok(StatusCode::PAYMENT_REQUIRED);
        }
    }
}

/// Pays the order after a pause.
fn pay_after(pause: Duration) -> MethodRouter<Order> {
    post(async move |order: State<Order>, record: PendingRecord, card: Path<String>| {
        let work = record.begin_work();
        sleep(pause).await;
        pay_order(&order, &card).await.map(|status| work.finish(status))
    })
}

async fn load_session(request: Request, next: Next) -> Result<Response, NoAnswer> {
    call("load_session", || ()).await?;
    assert_eq!(card(), &request.uri().path()[1..]);
    Ok(next.run(request).await)
}

/// Runs `second_clicks` with a new order in each run.
fn click_twice(faults: usize, route: impl Fn(Redlock, MemoryRecords) -> MethodRouter<Order>) {
    second_clicks(|| {
        let order = Order::default();
        let route = &route;
        App(faults, move |redlock, records| route(redlock, records).with_state(Arc::clone(&order)))
    });
}

#[test]
fn each_click_keeps_its_card_if_middleware_makes_calls() {
    click_twice(0, |redlock, records| {
        pay_after(Duration::ZERO)
            .route_layer(from_fn(load_session))
            .route_layer(layer(redlock, records))
            .route_layer(from_fn(load_session))
    });
}

#[test]
fn each_click_keeps_its_card_if_the_handler_waits_before_its_first_call() {
    click_twice(0, |redlock, records| {
        pay_after(Duration::from_millis(25)).route_layer(layer(redlock, records))
    });
}

fn slow_under_a_lock(redlock: Redlock, records: MemoryRecords) -> MethodRouter<Order> {
    let order = key::path_params(|_card: String| "order");
    pay_after(Duration::from_secs(8))
        .route_layer(RedlockLayer::new(redlock.clone(), order))
        .route_layer(layer(redlock, records))
}

#[test]
fn the_second_click_outwaits_a_lock_that_is_held_for_8_seconds() {
    click_twice(0, slow_under_a_lock);
}

#[test]
#[should_panic(expected = "no final answer")]
fn a_lock_that_is_never_free_does_not_pass() {
    retries(|| App(1, |_, _| post(|| call("lock", || StatusCode::LOCKED))));
}

#[test]
fn a_service_with_any_min_key_len_passes() {
    for len in [16, 37, 255] {
        click_twice(0, |redlock, records| {
            pay_after(Duration::ZERO).route_layer(layer(redlock, records).min_key_len(len))
        });
    }
}

#[test]
fn longer_keys_still_differ_between_clicks() {
    for len in [16, 255] {
        let route =
            |redlock, records| post(right).route_layer(layer(redlock, records).min_key_len(len));
        let message = failure(|| second_clicks(|| App(0, route)));
        assert!(message.starts_with("The buyer was charged 2 times"), "{message}");
    }
}

#[test]
fn a_service_that_accepts_numbers_as_keys_gets_no_others() {
    let pay = async |headers: HeaderMap, record: PendingRecord| {
        assert_eq!(headers["idempotency-key"], "1");
        right(record).await
    };
    retries(|| App(1, |redlock, records| post(pay).route_layer(layer(redlock, records))));
}

#[test]
fn a_handler_that_demands_uuids_gets_them() {
    let pay = async |headers: HeaderMap, record: PendingRecord| {
        let groups = headers["idempotency-key"].to_str().unwrap().split('-').map(str::len);
        if groups.eq([8, 4, 4, 4, 12]) { right(record).await } else { Ok(StatusCode::BAD_REQUEST) }
    };
    retries(|| App(0, |redlock, records| post(pay).route_layer(layer(redlock, records))));
}

#[test]
#[should_panic(expected = "The final answer for good-card is 400")]
fn a_400_for_each_format_of_the_key_does_not_pass() {
    retries(|| App(0, |_, _| post(|| call("check", || StatusCode::BAD_REQUEST))));
}

fn retry_a_response_that_is_kept_for(seconds: u64) {
    let keep_for = Duration::from_secs(seconds);
    let route =
        |redlock, records| post(right).route_layer(layer(redlock, records).keep_for(keep_for));
    retries(|| App(0, route));
}

#[test]
fn a_response_that_is_kept_for_49_hours_outlasts_the_buyers_wait() {
    retry_a_response_that_is_kept_for(49 * 3600);
}

#[test]
fn a_response_that_is_kept_for_48_hours_expires_whenever_the_real_clock_ticks() {
    for seconds in [48 * 3600 - 1, 48 * 3600, 48 * 3600 + 1] {
        let message = failure(|| retry_a_response_that_is_kept_for(seconds));
        assert!(message.contains("What happened in run 1:"), "{message}");
        assert!(message.contains("The stored response has expired"), "{message}");
    }
}

mod long_runs {
    use super::*;

    #[test]
    fn the_buyer_outwaits_a_lock_and_then_survives_a_fault() {
        retries(|| {
            let free_at = Instant::now() + Duration::from_secs(8);
            App(1, move |redlock, records| {
                if Instant::now() < free_at {
                    post(async || StatusCode::LOCKED)
                } else {
                    post(right).route_layer(layer(redlock, records))
                }
            })
        });
    }
}
