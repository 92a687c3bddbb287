//! When the delay begins, when it begins again, and what a retry gets in the meantime.

use std::time::Duration;

use axum::Router;
use http::StatusCode;
use http::request::Parts;
use redlock_core::Redlock;
use redlock_core::testing::Cluster;
use tokio::time::sleep;
use tower_http::timeout::TimeoutLayer;
use tower_redlock::idempotency::Recovery;
use tower_redlock::layer::Disconnect;
use tower_redlock::records::{MemoryRecords, WriteResult};
use tower_redlock::{IdempotencyLayer, RedlockLayer};

use super::{
    BOTH_MODES, DELAY, Fault, MINUTE, Shop, Slow, asked_wait, delayed, fail, layer, minutes_left,
    poll, redlock, refusing, request, retry, try_send,
};
use crate::interruptions::is_outcome_unknown;
use crate::support::problem;
use crate::{is_replayed, send};

fn account_lock(redlock: &Redlock) -> RedlockLayer {
    RedlockLayer::new(redlock.clone(), |_: &Parts| "account")
}

#[tokio::test(start_paused = true)]
async fn a_client_that_polls_two_instances_is_charged_once_after_each_kind_of_interruption() {
    let faults = [(Fault::Error(502), Some(502)), (Fault::Panic, None), (Fault::Hang, Some(500))];
    for safety in BOTH_MODES {
        for (fault, status) in faults {
            // The times are short, because the clients of a cluster work even while they are idle.
            let shop = Shop { search_lag: 2 * MINUTE, ..Shop::new() };
            let cluster = Cluster::new(3);
            let records = MemoryRecords::new();
            let [first, second] = [(); 2].map(|()| {
                let redlock = cluster.redlock_with(|config| config.safety(safety)).unwrap();
                let layer = refusing(&redlock, records.clone()).rerun_after(shop.search_lag);
                shop.app(layer.finish_within(MINUTE / 4).unwrap())
            });
            assert_eq!(fail(&first, fault).await, status);

            assert_eq!(poll(&[&second, &first]).await, StatusCode::CREATED);

            assert_eq!(shop.charges(), 1, "{safety:?}, {fault:?}");
            assert_eq!(shop.runs(), [false, true]);
            assert!(is_replayed(&retry(&first).await));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_delay_below_the_lag_of_the_search_charges_twice() {
    for delay in [Duration::ZERO, 30 * MINUTE] {
        let shop = Shop::new();
        let app = shop.app(layer().rerun_after(delay));
        fail(&app, Fault::Error(502)).await;

        poll(&[&app]).await;

        assert_eq!(shop.charges(), 2, "{delay:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_early_retry_gets_a_409_with_its_wait_and_its_record_id() {
    let layer = layer();
    let app = Shop::new().app(layer.clone());
    fail(&app, Fault::Error(502)).await;
    let (id, _) = layer.recovery().unfinished(1).await.unwrap().remove(0);

    let response = retry(&app).await;

    let wait = asked_wait(&response);
    assert_eq!(response.status(), StatusCode::CONFLICT);
    assert!((DELAY..DELAY + Duration::from_secs(2)).contains(&wait), "{wait:?}");
    let problem = problem(response).await;
    assert_eq!(problem["type"], "https://docs.rs/tower-redlock/#outcome-pending");
    assert_eq!(problem["retry_after_ms"], wait.as_secs() * 1000);
    assert_eq!(problem["record_id"], id.to_string());

    sleep(wait).await;
    assert_eq!(retry(&app).await.status(), StatusCode::CREATED);
}

#[tokio::test(start_paused = true)]
async fn the_delay_counts_from_the_first_retry_even_if_that_comes_hours_later() {
    let app = Shop::new().app(layer());
    fail(&app, Fault::Error(502)).await;
    sleep(3 * DELAY).await;

    for left in [70, 40, 10] {
        assert_eq!(minutes_left(&app).await, left);
        sleep(30 * MINUTE).await;
    }

    assert_eq!(retry(&app).await.status(), StatusCode::CREATED);
}

#[tokio::test(start_paused = true)]
async fn a_run_that_takes_longer_than_the_delay_and_then_crashes_is_charged_once() {
    let shop = Shop::new();
    let app = shop.app(layer());
    let slow = request().extension(Slow(DELAY + MINUTE)).extension(Fault::Panic);
    let duplicate = async {
        sleep(MINUTE / 2).await;
        retry(&app).await.status()
    };

    let (crashed, duplicate) = tokio::join!(try_send(&app, slow), duplicate);

    assert!(crashed.is_none());
    assert_eq!(duplicate, StatusCode::LOCKED);
    assert_eq!(minutes_left(&app).await, 70, "a retry without the lock starts no delay");
    assert_eq!(poll(&[&app]).await, StatusCode::CREATED);
    assert_eq!(shop.charges(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_outlives_the_504_of_a_timeout_between_the_layers_is_charged_once() {
    for policy in [Disconnect::Detach, Disconnect::Finish] {
        let shop = Shop::new();
        let redlock = Redlock::in_memory();
        let outer = delayed(&redlock, MemoryRecords::new());
        let timeout = TimeoutLayer::with_status_code(StatusCode::GATEWAY_TIMEOUT, MINUTE);
        let inner = account_lock(&redlock).finish_within(DELAY).unwrap().on_disconnect(policy);
        let app = Router::new().route("/", shop.route().layer((outer, timeout, inner)));

        let first = try_send(&app, request().extension(Slow(30 * MINUTE))).await.unwrap();

        assert_eq!(first.status(), StatusCode::GATEWAY_TIMEOUT);
        assert_eq!(shop.charges(), 0);
        assert_eq!(retry(&app).await.status(), StatusCode::LOCKED, "{policy:?}");
        assert_eq!(poll(&[&app]).await, StatusCode::CREATED);
        assert_eq!(shop.charges(), 1, "{policy:?}");
        assert_eq!(shop.runs(), [false, true]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_rerun_that_may_have_charged_starts_the_delay_again() {
    for fault in [Fault::Error(502), Fault::Error(429), Fault::Panic] {
        let shop = Shop::new();
        let app = shop.app(layer());
        fail(&app, Fault::Unreachable).await;
        sleep(asked_wait(&retry(&app).await)).await;

        fail(&app, fault).await;

        assert_eq!(shop.charges(), 1, "the rerun makes the charge that never arrived");
        assert_eq!(minutes_left(&app).await, 70, "{fault:?}");
        assert_eq!(poll(&[&app]).await, StatusCode::CREATED);
        assert_eq!(shop.charges(), 1, "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_retry_after_a_discarded_rerun_does_not_wait_again() {
    for safety in BOTH_MODES {
        let shop = Shop::new();
        let app = shop.app(delayed(&redlock(safety), MemoryRecords::new()));
        fail(&app, Fault::Error(502)).await;
        sleep(asked_wait(&retry(&app).await)).await;

        assert_eq!(fail(&app, Fault::Discard).await, Some(503));

        assert_eq!(retry(&app).await.status(), StatusCode::CREATED, "{safety:?}");
        assert_eq!(shop.runs(), [false, true, true]);
        assert_eq!(shop.charges(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn the_retry_after_a_rerun_that_found_its_account_busy_does_not_wait_again() {
    for safety in BOTH_MODES {
        let shop = Shop::new();
        let redlock = redlock(safety);
        let layers = (delayed(&redlock, MemoryRecords::new()), account_lock(&redlock));
        let app = Router::new().route("/", shop.route().layer(layers));
        fail(&app, Fault::Error(502)).await;
        sleep(asked_wait(&retry(&app).await)).await;

        let held = redlock.lock("account").await.unwrap();
        assert_eq!(retry(&app).await.status(), StatusCode::LOCKED);
        held.release().await;

        assert_eq!(retry(&app).await.status(), StatusCode::CREATED, "{safety:?}");
        assert_eq!(shop.charges(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_first_run_that_did_no_work_causes_no_delay() {
    let shop = Shop::new();
    let app = shop.app(layer());

    fail(&app, Fault::Discard).await;

    assert_eq!(retry(&app).await.status(), StatusCode::CREATED);
    assert_eq!(shop.runs(), [false, false]);
}

#[tokio::test(start_paused = true)]
async fn a_request_with_another_body_gets_a_422_and_leaves_the_delay_as_it_is() {
    let shop = Shop::new();
    let app = shop.app(layer());
    let with_other_body = async || send(&app, request(), "other").await.status();
    fail(&app, Fault::Error(502)).await;

    for left in [70, 30] {
        assert_eq!(with_other_body().await, StatusCode::UNPROCESSABLE_ENTITY);
        sleep(20 * MINUTE).await;
        assert_eq!(minutes_left(&app).await, left);
        sleep(20 * MINUTE).await;
    }
    sleep(DELAY).await;

    assert_eq!(with_other_body().await, StatusCode::UNPROCESSABLE_ENTITY);
    assert_eq!(shop.runs(), [false]);
}

#[tokio::test(start_paused = true)]
async fn by_default_and_with_the_largest_delay_the_handler_never_runs_again() {
    let by_default = refusing(&Redlock::in_memory(), MemoryRecords::new());
    for layer in [by_default, layer().rerun_after(Duration::MAX)] {
        let shop = Shop::new();
        let app = shop.app(layer);
        fail(&app, Fault::Error(502)).await;

        for _ in 0..2 {
            assert!(is_outcome_unknown(retry(&app).await).await);
            sleep(10 * DELAY).await;
        }

        assert_eq!(shop.runs(), [false]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_delay_just_below_the_largest_does_not_overflow() {
    let app = Shop::new().app(layer().rerun_after(Duration::MAX - Duration::from_nanos(1)));
    fail(&app, Fault::Error(502)).await;

    for _ in 0..2 {
        assert!(asked_wait(&retry(&app).await) > 1_000_000 * DELAY);
    }
}

#[tokio::test(start_paused = true)]
async fn the_later_of_rerun_after_and_safe_to_repeat_applies() {
    let retry_after_panic = async |layer: IdempotencyLayer| {
        let app = Shop::new().app(layer);
        fail(&app, Fault::Panic).await;
        retry(&app).await.status()
    };

    assert_eq!(retry_after_panic(layer().safe_to_repeat()).await, 201);
    assert_eq!(retry_after_panic(layer().safe_to_repeat().rerun_after(DELAY)).await, 409);
}

#[tokio::test(start_paused = true)]
async fn a_recovery_completes_a_request_during_its_delay() {
    let shop = Shop::new();
    let layer = layer();
    let app = shop.app(layer.clone());
    let recovery = layer.recovery();
    fail(&app, Fault::Error(502)).await;
    assert_eq!(minutes_left(&app).await, 70);
    let (id, _) = recovery.unfinished(1).await.unwrap().remove(0);

    sleep(30 * MINUTE).await;
    drop(recovery.lock(&id).await.unwrap().unwrap());
    assert_eq!(minutes_left(&app).await, 40, "a look at the record does not start the delay again");

    sleep(MINUTE).await;
    let locked = recovery.lock(&id).await.unwrap().unwrap();
    assert_eq!(locked.complete_with(StatusCode::CREATED).await.unwrap(), WriteResult::Stored);

    assert!(is_replayed(&retry(&app).await));
    assert_eq!(shop.runs(), [false]);
}

#[tokio::test(start_paused = true)]
async fn a_recovery_task_with_a_shorter_min_age_aborts_only_after_the_delay() {
    for (fault, runs) in [(Fault::Error(502), 1), (Fault::Unreachable, 2)] {
        let shop = Shop::new();
        let layer = layer();
        let app = shop.app(layer.clone());
        let provider = shop.clone();
        let recover = move |recovery: Recovery, id| {
            let is_paid = provider.finds_charge();
            async move {
                let Some(request) = recovery.lock(&id).await? else { return Ok(()) };
                if is_paid {
                    request.complete_with(StatusCode::CREATED).await?;
                } else {
                    request.abort().await?;
                }
                Ok(())
            }
        };
        let _task = tokio::spawn(layer.recovery().run(15 * MINUTE, recover));
        fail(&app, fault).await;

        sleep(2 * DELAY).await;

        assert_eq!(retry(&app).await.status(), StatusCode::CREATED, "{fault:?}");
        assert_eq!(shop.charges(), 1, "{fault:?}");
        assert_eq!(shop.runs().len(), runs, "{fault:?}");
    }
}
