//! New servers are opened together, also if one of them is slow for a moment.
#![cfg(feature = "test-util")]

use std::time::Duration;

use redlock_core::status::Provisioned;
use redlock_core::testing::Cluster;
use tokio::time::sleep;

#[tokio::test(flavor = "current_thread", start_paused = true)]
async fn a_server_that_pauses_while_new_servers_are_opened_is_opened_as_well() {
    const MILLI: Duration = Duration::from_millis(1);
    for pause_after in 0..30 {
        let cluster = Cluster::new(3);
        let redlock = cluster.redlock();

        redlock.ready().await.unwrap();
        for server in cluster.servers() {
            server.flush();
            server.delay(5 * MILLI);
        }
        let provision = async {
            loop {
                match redlock.provision().await {
                    Ok(provisioned) => return provisioned,
                    Err(_) => sleep(MILLI).await,
                }
            }
        };
        let pause = async {
            sleep(pause_after * MILLI).await;
            cluster.server(1).pause();
            sleep(300 * MILLI).await;
            cluster.server(1).resume();
        };
        let (provisioned, ()) = tokio::join!(provision, pause);

        assert_eq!(provisioned, Provisioned::New, "paused after {pause_after} ms");
        assert!(cluster.servers().all(|server| server.votes()), "paused after {pause_after} ms");
    }
}
