//! Servers that lose their data during a resharding, and with it the record of the configurations
//! that they accept.

use std::time::Duration;

use redlock_core::Redlock;
use redlock_core::config::Group;
use redlock_tests::{Fleet, HANG, all_vote, eventually};
use tokio::time::timeout;

use super::{KEYS, LONG, TTL, connected, finish_resharding, groups, long_settings, settings};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_that_restart_during_a_resharding_accept_the_same_processes_as_before() {
    let fleet = Fleet::start(6).await;
    // Twelve quarantines follow each other, so they are short. Each call that has to succeed is
    // repeated.
    let settings = |count, epoch| {
        let ttl = Duration::from_secs(1);
        settings(groups(&fleet, count), epoch).ttl(ttl).max_ttl(ttl).server_deadline(ttl / 5)
    };
    let old = connected(settings(1, 0)).await;
    let during = connected(settings(2, 1).previous(groups(&fleet, 1))).await;
    let new = Redlock::new(settings(2, 1).build().unwrap());

    restart_all(&fleet, &during, &new).await;
    old.lock("account:1").wait(HANG).await.expect("it is not locked out").release().await;

    finish_resharding(&during).await;
    restart_all(&fleet, &during, &old).await;
    new.lock("account:1").wait(HANG).await.expect("it is accepted").release().await;
}

/// Restarts one server after the other. `refused` never gets a lock meanwhile.
async fn restart_all(fleet: &Fleet, redlock: &Redlock, refused: &Redlock) {
    for server in 0..fleet.len() {
        fleet.restart(server).await;
        tokio::select! {
            () = all_vote(redlock) => {}
            () = never_locks(refused) => {}
        }
    }
}

/// Fails as soon as a process gets a lock.
async fn never_locks(refused: &Redlock) {
    loop {
        for key in 0..KEYS {
            let key = format!("account:{key}");
            assert!(refused.try_lock(&key).await.is_err(), "{key} is locked by a refused process");
        }
    }
}

/// The other group still shows that the resharding is over.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_that_lost_all_data_after_a_resharding_accepts_the_next_configuration() {
    let fleet = Fleet::start(6).await;
    connected(settings(groups(&fleet, 1), 0)).await.shutdown(HANG).await;
    let during = connected(settings(groups(&fleet, 2), 1).previous(groups(&fleet, 1))).await;
    finish_resharding(&during).await;
    for server in 3..6 {
        fleet.restart(server).await;
    }
    all_vote(&during).await;

    all_vote(&connected(settings(groups(&fleet, 2), 1)).await).await;
}

/// The first process to connect to a server without a record writes a new one. This can be a
/// process that the servers have refused so far.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_locked_out_process_does_not_open_servers_that_lost_their_data() {
    let fleet = Fleet::start(6).await;
    let old = connected(long_settings(groups(&fleet, 1), 0)).await;
    let during = || long_settings(groups(&fleet, 2), 1).previous(groups(&fleet, 1));
    let operator = connected(during()).await;
    finish_resharding(&operator).await;
    operator.shutdown(HANG).await;

    for server in 0..3 {
        fleet.restart(server).await;
    }
    eventually(HANG, "records by the old process", async || {
        let mut epochs = Vec::new();
        for server in 0..3 {
            epochs.push(field(&fleet, server, "epoch").await);
        }
        if epochs.iter().all(Option::is_some) { Ok(()) } else { Err(format!("{epochs:?}")) }
    })
    .await;
    let between = Redlock::new(during().build().unwrap());
    eventually(HANG, "a process with both groups at each server", async || {
        let _ = between.health().await;
        let mut marks = Vec::new();
        for server in 0..3 {
            marks.push(field(&fleet, server, "resharding").await);
        }
        if marks.iter().all(Option::is_some) { Ok(()) } else { Err(format!("{marks:?}")) }
    })
    .await;
    between.shutdown(HANG).await;

    // Longer than the quarantine.
    let _ = timeout(2 * LONG, never_locks(&old)).await;
    all_vote(&Redlock::new(during().build().unwrap())).await;
}

/// Otherwise a server that lost its data would wait for a process with both groups for ever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_lost_its_data_opens_after_the_last_process_with_both_groups_has_ended() {
    let fleet = Fleet::start(6).await;
    let settings = |count, epoch| settings(groups(&fleet, count), epoch);
    let old = connected(settings(1, 0)).await;
    let during = || settings(2, 1).previous(groups(&fleet, 1));

    for is_finished in [false, true] {
        let operator = connected(during()).await;
        all_vote(&operator).await;
        if is_finished {
            finish_resharding(&operator).await;
        }
        fleet.restart(0).await;
        // The operator has to be seen at the server within its quarantine.
        eventually(HANG, "the operator at the server", async || {
            field(&fleet, 0, "resharding").await == Some(1)
        })
        .await;
        operator.shutdown(HANG).await;
        if is_finished {
            all_vote(&Redlock::new(settings(2, 1).build().unwrap())).await;
        } else {
            all_vote(&old).await;
        }
    }
}

/// The operator changes one server after the other. A server that loses its data meanwhile opens
/// with the stage of those that were not changed yet.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_that_lose_their_data_while_a_resharding_ends_refuse_the_previous_configuration() {
    let fleet = Fleet::start(6).await;
    let old = connected(settings(groups(&fleet, 1), 0)).await;
    // The operator begins with the first group, which is new here.
    let [eu, us]: [Group; 2] = groups(&fleet, 2).try_into().unwrap();
    let new = || settings(vec![us.clone(), eu.clone()], 1);
    let during = connected(new().previous([eu.clone()])).await;

    let losses = async {
        for server in 0..2 {
            eventually(HANG, "a changed server", async || {
                field(&fleet, server, "epoch").await == Some(1)
            })
            .await;
            fleet.restart(server).await;
        }
    };
    tokio::join!(finish_resharding(&during), losses);
    let next = Redlock::new(new().build().unwrap());

    for key in (0..KEYS).map(|key| format!("account:{key}")) {
        if let Ok(_guard) = next.lock(&key).wait(2 * TTL).await {
            assert!(old.try_lock(&key).await.is_err(), "{key} has two holders");
        }
    }
    all_vote(&next).await;
}

/// A number in the record of a server.
async fn field(fleet: &Fleet, server: usize, name: &str) -> Option<u32> {
    let mut ask = redis::cmd("HGET");
    ask.arg("{redlock}:node").arg(name);
    let value: Option<String> =
        ask.query_async(&mut fleet[server].connection().await).await.unwrap();
    value?.parse().ok()
}
