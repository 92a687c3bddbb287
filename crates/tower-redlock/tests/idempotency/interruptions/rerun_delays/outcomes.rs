//! `PendingRecord::run`: `Ok` is final, and `Err` leaves the request interrupted.

use std::future::pending;
use std::time::{Duration, SystemTime};

use axum::Router;
use axum::routing::post;
use http::StatusCode;
use redlock_tests::{Log, own_process};
use tokio::time::{sleep, timeout};
use tower_redlock::idempotency::PendingRecord;

use super::{Fault, MINUTE, Shop, asked_wait, fail, layer, minutes_left, poll, retry};
use crate::interruptions::is_outcome_unknown;
use crate::is_replayed;
use crate::policy::{Policy, WithPolicy};

#[tokio::test(start_paused = true)]
async fn the_response_after_an_ok_is_replayed_under_each_policy() {
    for policy in [Policy::Refuse, Policy::RerunAtOnce, Policy::SafeToRepeat] {
        for decision in [StatusCode::CREATED, StatusCode::PAYMENT_REQUIRED] {
            let shop = Shop { decision, ..Shop::new() };
            let app = shop.app(layer().with_policy(policy));
            assert_eq!(retry(&app).await.status(), decision);

            let again = retry(&app).await;

            assert!(is_replayed(&again), "{policy:?}, {decision}");
            assert_eq!(again.status(), decision);
            assert_eq!(shop.runs(), [false]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_err_leaves_the_request_interrupted_whatever_its_status_is() {
    for status in [200, 303, 402, 404, 429, 502] {
        let delayed = Shop::new().app(layer());
        let refusing = Shop::new().app(layer().with_policy(Policy::Refuse));

        for app in [&delayed, &refusing] {
            assert_eq!(fail(app, Fault::Error(status)).await, Some(status));
        }

        assert_eq!(minutes_left(&delayed).await, 70, "{status}");
        assert!(is_outcome_unknown(retry(&refusing).await).await, "{status}");
    }
}

#[tokio::test(start_paused = true)]
async fn after_an_err_under_safe_to_repeat_the_retry_is_no_rerun() {
    let shop = Shop::new();
    let app = shop.app(layer().safe_to_repeat());

    fail(&app, Fault::Error(502)).await;

    assert_eq!(retry(&app).await.status(), StatusCode::CREATED);
    assert_eq!(shop.runs(), [false, false]);
}

#[tokio::test(start_paused = true)]
async fn a_decline_that_the_rerun_finds_is_stored() {
    let shop = Shop { decision: StatusCode::PAYMENT_REQUIRED, ..Shop::new() };
    let app = shop.app(layer());
    fail(&app, Fault::Error(502)).await;

    assert_eq!(poll(&[&app]).await, StatusCode::PAYMENT_REQUIRED);

    assert!(is_replayed(&retry(&app).await));
    assert_eq!(shop.charges(), 1);
}

#[tokio::test(start_paused = true)]
async fn work_that_the_handler_drops_leaves_the_request_interrupted() {
    let pay = async |record: PendingRecord| {
        let work = record.run(pending::<Result<(), ()>>());
        timeout(MINUTE, work).await.unwrap_err();
        StatusCode::PAYMENT_REQUIRED
    };
    let app = Router::new().route("/", post(pay)).layer(layer());

    assert_eq!(retry(&app).await.status(), StatusCode::PAYMENT_REQUIRED);

    assert_eq!(minutes_left(&app).await, 70);
}

#[tokio::test(start_paused = true)]
async fn an_err_is_not_undone_by_the_ok_of_further_work() {
    let pay = async |record: PendingRecord| {
        record.run(async { Err::<(), ()>(()) }).await.unwrap_err();
        record.run(async { Ok::<_, StatusCode>(StatusCode::CREATED) }).await
    };
    let app = Router::new().route("/", post(pay)).layer(layer());

    assert_eq!(retry(&app).await.status(), StatusCode::CREATED);

    assert_eq!(minutes_left(&app).await, 70);
}

#[tokio::test(start_paused = true)]
async fn in_paused_time_each_rerun_gets_the_real_date_of_the_first_run() {
    // Stored times are rounded down to whole seconds.
    let began = SystemTime::now() - Duration::from_secs(1);
    let pay = async move |record: PendingRecord| {
        let since = record.unfinished_since();
        assert_eq!(since.is_some(), record.is_rerun());
        assert!(since.is_none_or(|since| (began..=SystemTime::now()).contains(&since)));
        StatusCode::BAD_GATEWAY
    };
    let app = Router::new().route("/", post(pay)).layer(layer());

    for _ in 0..3 {
        assert_eq!(retry(&app).await.status(), StatusCode::BAD_GATEWAY);
        sleep(asked_wait(&retry(&app).await)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_warnings_about_a_response_that_is_not_stored_name_run() {
    own_process!();
    let log = Log::listen(tracing::Level::WARN);
    let success_after_err = Shop::new().app(layer());
    let failure_after_ok = Shop { decision: StatusCode::BAD_GATEWAY, ..Shop::new() }.app(layer());
    let as_intended = Shop::new().app(layer());

    fail(&as_intended, Fault::Error(502)).await;
    poll(&[&as_intended]).await;
    assert_eq!(log.text(), "");

    fail(&success_after_err, Fault::Error(200)).await;
    retry(&failure_after_ok).await;

    let warnings = log.lines("a response is not stored");
    assert_eq!(warnings.len(), 2, "{}", log.text());
    assert!(warnings.iter().all(|line| line.contains("`PendingRecord::run`")), "{warnings:?}");
}
