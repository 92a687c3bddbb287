//! Locks whose first proposal for a fencing token is below the counters of the servers.
#![cfg(feature = "test-util")]

use std::time::Duration;

use tokio::time::sleep;

use crate::jobs::service;

#[tokio::test(start_paused = true)]
async fn a_lock_gets_a_larger_token_even_if_the_counters_are_an_hour_ahead() {
    let (cluster, [behind, _]) = service(3).await;
    cluster.servers().for_each(|server| server.step_clock(3_600_000_000));
    let ahead = cluster.redlock();

    ahead.ready().await.unwrap();
    let first = ahead.lock("order").await.unwrap();
    let token = first.fencing_token();
    first.release().await;

    assert!(behind.try_lock("order").await.unwrap().fencing_token() > token);
}

#[tokio::test(start_paused = true)]
async fn an_outage_during_the_search_for_a_token_is_not_blamed_on_other_processes() {
    let (cluster, [other, _]) = service(1).await;
    other.lock("order").await.unwrap().release().await;
    let server = cluster.server(0);

    server.delay(Duration::from_millis(10));
    // A new client does not know the counters.
    let request = tokio::spawn(cluster.redlock().try_lock("order").into_future());
    while server.holder("order").is_none() && !request.is_finished() {
        sleep(Duration::from_millis(1)).await;
    }
    server.pause();
    let error = request.await.unwrap().unwrap_err();

    assert!(error.to_string().contains("the server did not vote"), "{error}");
}
