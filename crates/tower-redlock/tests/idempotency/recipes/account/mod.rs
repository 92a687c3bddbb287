//! The recipe of "Lock, then load" in the API docs of `Locked`, on PostgreSQL and a real lock
//! server.

use axum::{Router, routing::post};
use futures_util::future::join_all;
use redlock_core::Redlock;
use redlock_tests::{Fleet, HANG, LONG_TTL, assert_printed, plain_config};
use tower_redlock::RedlockLayer;

use super::checked_writes::Bank;
use crate::support::send;

include!("printed.rs");

fn redlock(fleet: &Fleet) -> Redlock {
    Redlock::new(plain_config(fleet.urls()).ttl(LONG_TTL).server_deadline(HANG).build().unwrap())
}

fn instance(bank: &Bank, locks: RedlockLayer) -> Router {
    Router::new().route("/{account}", post(spend)).layer(locks).with_state(bank.pool.clone())
}

async fn status(app: &Router, path: &str) -> StatusCode {
    send(app.clone(), http::Request::post(path)).await.status()
}

#[test]
fn the_api_docs_have_the_account_that_is_tested() {
    assert_printed(include_str!("../../../../src/axum/locked.rs"), include_str!("printed.rs"));
}

#[tokio::test]
async fn a_locked_account_books_every_request_of_two_instances() {
    let bank = Bank::start().await;
    let fleet = Fleet::start(1).await;
    let locks = || RedlockLayer::scope_only(redlock(&fleet)).wait(HANG);
    let instances = [instance(&bank, locks()), instance(&bank, locks())];

    let requests = instances.iter().cycle().take(20).map(|app| status(app, "/7"));

    assert_eq!(join_all(requests).await, [200; 20]);
    assert_eq!(bank.take_booked().await, 20);
}

#[tokio::test]
async fn an_account_that_is_held_missing_or_unreadable_books_nothing() {
    let bank = Bank::start().await;
    let fleet = Fleet::start(1).await;
    let app = instance(&bank, RedlockLayer::scope_only(redlock(&fleet)));
    let other = redlock(&fleet);
    let _held = other.lock("account:7").await.unwrap();

    assert_eq!(status(&app, "/7").await, 423);
    assert_eq!(status(&app, "/8").await, 404);
    assert_eq!(status(&app, "/seven").await, 400);
    assert_eq!(bank.take_booked().await, 0);

    bank.pool.close().await;
    assert_eq!(status(&app, "/7").await, 500);
}
