//! SIGKILL and SIGTERM in the middle of a charge, and of the nightly job.

use rustix::process::Signal;
use serde_json::json;

use crate::provider::Step;
use crate::shop::Shop;

async fn kill_during_a_charge(step: Step) {
    let shop = Shop::start().await;
    shop.provider.books().holds = Some(step);
    shop.send("a", 500).await;
    let workers = shop.two_workers();
    let victim = shop.provider.held_worker().await;
    assert_eq!(shop.queued().await, 1, "a message is not acknowledged during its charge");

    workers[victim].signal(Signal::KILL);
    shop.all_acknowledged().await;

    assert_eq!(shop.provider.charged(), ["a"]);
    assert_ne!(shop.provider.books().lookups, 0);
    assert_eq!(shop.dead_letters().await, 0);
}

#[tokio::test]
async fn after_sigkill_the_other_worker_finds_the_charge_and_makes_no_second_one() {
    kill_during_a_charge(Step::AfterCharge).await;
}

#[tokio::test]
async fn after_sigkill_the_other_worker_makes_a_charge_that_has_not_reached_the_provider() {
    kill_during_a_charge(Step::BeforeCharge).await;
}

#[tokio::test]
async fn after_sigterm_a_worker_finishes_its_charge_and_acknowledges_it() {
    let shop = Shop::start().await;
    shop.provider.books().holds = Some(Step::AfterCharge);
    shop.send("a", 500).await;
    let mut workers = shop.two_workers();
    let stopped = &mut workers[shop.provider.held_worker().await];

    stopped.signal(Signal::TERM);
    stopped.logged("stopping after the running calls").await;
    shop.provider.release();

    assert!(stopped.exit_status().await.success());
    assert_eq!(shop.queued().await, 0);
    assert_eq!(shop.provider.books().lookups, 0, "the run was not interrupted");

    shop.send("a", 500).await;
    shop.send("b", 500).await;
    shop.all_acknowledged().await;

    assert_eq!(shop.provider.charged(), ["a", "b"]);
}

async fn shop_with_a_held_job() -> Shop {
    let shop = Shop::start().await;
    shop.provider.books().holds = Some(Step::Renewals);
    shop.provider.books().renewals =
        ["a", "b"].map(|id| json!({ "id": id, "customer": id, "cents": 900 })).into();
    shop
}

fn job_runners(shop: &Shop) -> Vec<usize> {
    shop.provider.books().job_runs.iter().map(|(worker, _day)| *worker).collect()
}

#[tokio::test]
async fn after_sigkill_the_other_worker_takes_the_nightly_job_over() {
    let shop = shop_with_a_held_job().await;
    let workers = shop.two_workers();
    let victim = shop.provider.held_worker().await;
    let survivor = 1 - victim;

    workers[victim].signal(Signal::KILL);
    workers[survivor].logged("the renewals are queued").await;
    shop.all_acknowledged().await;

    assert_eq!(job_runners(&shop), [victim, survivor]);
    assert_eq!(shop.provider.charged(), ["a", "b"]);
}

#[tokio::test]
async fn after_sigterm_a_worker_finishes_the_nightly_job_and_no_other_repeats_it() {
    let shop = shop_with_a_held_job().await;
    let mut workers = shop.two_workers();
    let stopped = shop.provider.held_worker().await;

    workers[stopped].signal(Signal::TERM);
    workers[stopped].logged("stopping after the running calls").await;
    shop.provider.release();
    let status = workers[stopped].exit_status().await;
    workers[1 - stopped].logged("the renewals are queued").await;
    shop.all_acknowledged().await;

    assert!(status.success());
    assert_eq!(job_runners(&shop), [stopped]);
    assert_eq!(shop.provider.charged(), ["a", "b"]);
}
