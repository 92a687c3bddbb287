//! The recipe of `docs/locks/keys.md#lock-then-load` on PostgreSQL, with a fault during the commit
//! of its write. No retry may record the request again.

use std::{env, thread};

use axum::Router;
use http::{Request, StatusCode, header::RETRY_AFTER};
use redlock_core::Redlock;
use redlock_tests::{Fleet, HANG, Proxy, clean_command, eventually, guarded_config, provision};
use sqlx::postgres::PgPoolOptions;
use sqlx::{PgPool, query};
use tokio::process::Command;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::SqlRecords;

use super::checked_writes::Bank;
use crate::support::send;

mod recipe {
    include!("account/printed.rs");

    pub(super) fn routes(pool: PgPool) -> axum::Router {
        axum::Router::new().route("/{account}", axum::routing::post(spend)).with_state(pool)
    }
}

/// The variables of a process to kill: the lock server, the database, and the key of its request.
const VARIABLES: [&str; 3] = ["SPEND_LOCKS", "SPEND_DATABASE", "SPEND_KEY"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    Kill,
    LostReply,
    FailedCommit,
}

fn redlock(locks: &str) -> Redlock {
    Redlock::new(guarded_config([locks]).server_deadline(HANG).build().unwrap())
}

fn once(locks: &str, pool: PgPool) -> IdempotencyLayer {
    IdempotencyLayer::new(redlock(locks), SqlRecords::from_pool(pool)).shared_between_callers()
}

fn pool(database: &str) -> PgPool {
    PgPoolOptions::new().acquire_timeout(HANG).connect_lazy(database).unwrap()
}

/// Repeats a request for as long as the layer asks for that.
async fn spend(app: &Router, key: &str) -> u16 {
    eventually(HANG, "a response without Retry-After", async || {
        let response = send(app.clone(), Request::post("/7").header("idempotency-key", key)).await;
        (!response.headers().contains_key(RETRY_AFTER)).then_some(response.status().as_u16())
    })
    .await
}

/// Starts the current test again as a process that sends one request, and kills it in the commit.
async fn kill_in_commit(bank: &Bank, fleet: &Fleet, key: &str) {
    let values = [fleet.urls().remove(0), bank.server.url("postgres"), key.into()];
    let mut command = Command::from(clean_command(env::current_exe().unwrap()));
    command.args([thread::current().name().unwrap(), "--exact"]).kill_on_drop(true);
    let mut process = command.envs(VARIABLES.into_iter().zip(values)).spawn().unwrap();
    bank.blocks(1).await;
    process.kill().await.unwrap();
    for lock in fleet[0].keys().await {
        fleet[0].run(&["PEXPIRE", &lock, "0"]).await;
    }
}

async fn fail_commit(bank: &Bank) {
    bank.number("SELECT count(pg_cancel_backend(pid)) FROM pg_locks WHERE NOT granted").await;
    bank.blocks(0).await;
}

/// Settles the one unfinished request.
async fn settle(once: &IdempotencyLayer, is_done: bool) {
    let recovery = once.recovery();
    let listed = eventually(HANG, "the list", async || recovery.unfinished(2).await).await;
    let [(id, _)] = listed[..] else { panic!("{listed:?}") };
    let request = eventually(HANG, "the lock", async || recovery.lock(&id).await.ok()?).await;
    if is_done {
        request.complete_with(StatusCode::OK).await.unwrap();
    } else {
        request.abort().await.unwrap();
    }
}

/// Each of the `outcomes` says whether the commit succeeds despite the fault.
async fn assert_booked_once(fault: Fault, outcomes: &[bool]) {
    let bank = Bank::start().await;
    let fleet = Fleet::start(1).await;
    let locks = fleet.urls().remove(0);
    let proxy = Proxy::in_front_of_postgres(&bank.server).await;
    provision(&redlock(&locks)).await;
    SqlRecords::from_pool(bank.pool.clone()).create_table().await.unwrap();
    let url = proxy.url();

    for &is_committed in outcomes {
        let once = once(&locks, bank.pool.clone());
        let app = recipe::routes(pool(&url)).layer(once.clone());
        let key = is_committed.to_string();
        let mut stall = bank.pool.begin().await.unwrap();
        query("SELECT pg_advisory_xact_lock(1)").execute(&mut *stall).await.unwrap();
        if fault == Fault::Kill {
            kill_in_commit(&bank, &fleet, &key).await;
        } else {
            let interrupt = async {
                bank.blocks(1).await;
                if fault == Fault::LostReply { proxy.cut().await } else { fail_commit(&bank).await }
            };
            assert_eq!(tokio::join!(spend(&app, &key), interrupt).0, 500, "{key}");
        }
        if !is_committed {
            fail_commit(&bank).await;
        }
        stall.commit().await.unwrap();

        let retries = [spend(&app, &key).await, spend(&app, &key).await];
        let booked = bank.number("SELECT spent FROM accounts FOR UPDATE").await;
        assert_eq!(retries, [409; 2], "{key}");
        assert_eq!(booked, i64::from(is_committed), "{key}");
        assert_eq!(spend(&app, &format!("other-{key}")).await, 200, "{key}");

        settle(&once, is_committed).await;
        assert_eq!([spend(&app, &key).await, spend(&app, &key).await], [200; 2], "{key}");
        assert_eq!(bank.take_booked().await, 2, "{key}, and the other key");
    }
}

#[tokio::test]
async fn the_account_books_once_if_its_process_is_killed_during_the_commit() {
    if let [Ok(locks), Ok(database), Ok(key)] = VARIABLES.map(env::var) {
        let app = recipe::routes(pool(&database)).layer(once(&locks, pool(&database)));
        panic!("the request got a {} before the kill", spend(&app, &key).await);
    }
    assert_booked_once(Fault::Kill, &[true, false]).await;
}

#[tokio::test]
async fn the_account_books_once_if_the_reply_to_its_commit_is_lost() {
    assert_booked_once(Fault::LostReply, &[true, false]).await;
}

#[tokio::test]
async fn the_account_books_only_the_retry_if_its_commit_fails() {
    assert_booked_once(Fault::FailedCommit, &[false]).await;
}
