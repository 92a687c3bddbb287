//! The error of `finish_resharding` if a server fails, on simulated servers in virtual time.

use std::time::Duration;

use redlock_core::status::ServerAnswer;
use redlock_core::testing::Cluster;
use redlock_core::{Config, LockError, Redlock};
use tokio::time::sleep;

const DEADLINE: Duration = Duration::from_millis(100);

/// A process that moves its locks from one server to those of `cluster`.
async fn moving(cluster: &Cluster) -> Redlock {
    let client = |cluster: &Cluster| cluster.redlock_with(|it| it.server_deadline(DEADLINE));
    let clients = vec![client(cluster).unwrap(), client(&Cluster::new(1)).unwrap()];
    let config = Config::servers(["redis://a.test", "redis://b.test", "redis://c.test"])
        .key_prefix("")
        .previous([["redis://old.test"]])
        .epoch(1)
        .server_deadline(DEADLINE);
    let redlock = Redlock::over_clusters(clients, config.build().unwrap());
    redlock.ready().await.unwrap();
    redlock
}

fn failed_servers(error: &LockError) -> Vec<&str> {
    let failed = error.servers().iter().filter(|report| report.answer != ServerAnswer::Granted);
    failed.map(|report| report.server.as_str()).collect()
}

#[tokio::test(flavor = "current_thread", start_paused = true)]
async fn the_error_of_a_resharding_names_a_server_that_answers_again_by_then() {
    for tenths in 11..30 {
        let cluster = Cluster::new(3);
        let redlock = moving(&cluster).await;
        let stall = async {
            sleep(DEADLINE * tenths / 10).await;
            cluster.server(1).resume();
        };

        cluster.server(1).pause();
        let (finished, ()) = tokio::join!(redlock.finish_resharding(), stall);

        let error = finished.unwrap_err();
        assert!(error.is_unavailable(), "{error}");
        assert_eq!(failed_servers(&error), ["server-1:6379/0"], "{tenths}: {error}");
    }
}

#[tokio::test(flavor = "current_thread", start_paused = true)]
async fn the_error_of_a_resharding_names_a_server_in_quarantine() {
    let cluster = Cluster::new(3);
    let redlock = moving(&cluster).await;

    cluster.server(2).flush();
    let error = redlock.finish_resharding().await.unwrap_err();

    assert_eq!(failed_servers(&error), ["server-2:6379/0"], "{error}");
    assert!(error.to_string().contains("quarantined"), "{error}");
}
