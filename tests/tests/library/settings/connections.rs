//! The number of connections.
//!
//! The locks are not renewed, because the standby would add its own connections and commands.

use futures_util::future::join_all;
use redlock_core::locks::Released;
use redlock_tests::{Fleet, HANG, eventually};

use super::{build, settings};

#[tokio::test]
async fn pool_size_is_the_number_of_connections_per_server() {
    let fleet = Fleet::start(3).await;
    for pool_size in [1, 4] {
        let redlock = build(settings(&fleet).pool_size(pool_size));
        for round in 0..3 {
            let guards =
                join_all((0..64).map(|order| {
                    redlock.lock(format!("order:{order}")).renew(false).into_future()
                }));
            let guards = guards.await.into_iter().collect::<Result<Vec<_>, _>>().unwrap();
            // While a server connects, it has a few connections more.
            eventually(HANG, "every vote", async || fleet.total_keys().await == 3 * 64).await;

            for server in &fleet {
                eventually(HANG, "every connection", async || {
                    let open = server.connections().await;
                    assert!(open <= pool_size, "{open} connections in round {round}");
                    open == pool_size
                })
                .await;
            }

            let released = join_all(guards.into_iter().map(|guard| guard.release())).await;
            assert!(released.iter().all(|released| *released == Released::Released));
        }
        drop(redlock);
        for server in &fleet {
            eventually(HANG, "an end", async || server.connections().await == 0).await;
        }
    }
}

#[tokio::test]
async fn no_connection_is_opened_before_the_first_lock() {
    let fleet = Fleet::start(3).await;
    let redlock = build(settings(&fleet).pool_size(4));
    for server in &fleet {
        assert_eq!(server.connections().await, 0);
    }
    redlock.lock("order").renew(false).await.unwrap().release().await;
    eventually(HANG, "a connection", async || fleet[2].connections().await > 0).await;
}
