//! The outcome that is counted for a request whose caller gives up during its wait.

use std::time::Duration;

use axum::Router;
use axum::routing::post;
use http::Request;
use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use redlock_core::Redlock;
use redlock_core::testing::Cluster;
use redlock_tests::own_process;
use tokio::time::{sleep, timeout};
use tower_redlock::{RedlockLayer, key};

use crate::support::send;

const SECOND: Duration = Duration::from_secs(1);
const WAIT: Duration = Duration::from_secs(60);
const KINDS: [&str; 7] = ["lock", "several", "permit", "reader", "writer", "job", "layer"];

/// Waits for a lock of this kind, and gives up before the wait is over.
async fn give_up(redlock: &Redlock, kind: &str) {
    let request = redlock.lock("path:/").wait(WAIT);
    let waiting = async {
        match kind {
            "lock" => drop(request.await),
            "several" => drop(redlock.lock_all(["path:/", "path:/other"]).wait(WAIT).await),
            "permit" => drop(request.permits(1).await),
            "reader" => drop(request.read().await),
            "writer" => drop(request.write().await),
            "job" => drop(request.server_wait(WAIT).await),
            _ => {
                let layer = RedlockLayer::new(redlock.clone(), key::path()).wait(WAIT);
                let app = Router::new().route("/", post(|| async {}).layer(layer));
                send(app, Request::post("/")).await;
            }
        }
    };
    assert!(timeout(15 * SECOND, waiting).await.is_err(), "{kind} does not wait");
}

/// Holds the lock for which a request of this kind has to wait.
async fn hold(redlock: &Redlock, kind: &str) -> Box<dyn Send> {
    let request = redlock.lock("path:/").ttl(30 * SECOND);
    match kind {
        "permit" => Box::new(request.permits(1).await.unwrap()),
        "reader" => Box::new(request.write().await.unwrap()),
        "writer" => Box::new(request.read().await.unwrap()),
        _ => Box::new(request.await.unwrap()),
    }
}

/// Returns the outcome of each request that is counted since the last call, in alphabetical order.
fn outcomes(recorder: &DebuggingRecorder) -> Vec<String> {
    let mut outcomes = Vec::new();
    for (key, _, _, value) in recorder.snapshotter().snapshot().into_vec() {
        if key.key().name() == "redlock_acquire_total"
            && let DebugValue::Counter(count) = value
        {
            let outcome = key.key().labels().find(|label| label.key() == "outcome").unwrap();
            outcomes.extend((0..count).map(|_| outcome.value().to_owned()));
        }
    }
    outcomes.sort();
    outcomes
}

#[tokio::test(start_paused = true)]
async fn a_request_that_is_dropped_in_an_outage_counts_as_unavailable() {
    own_process!();
    let recorder = DebuggingRecorder::new();
    let _recording = metrics::set_default_local_recorder(&recorder);

    for kind in KINDS {
        let cluster = Cluster::new(1);
        let redlock = cluster.redlock();
        redlock.lock("first").await.unwrap().release().await;

        cluster.server(0).flush();
        give_up(&redlock, kind).await;
        assert_eq!(outcomes(&recorder), ["acquired", "unavailable"], "{kind} in a quarantine");

        cluster.server(0).pause();
        give_up(&cluster.redlock(), kind).await;
        assert_eq!(outcomes(&recorder), ["unavailable"], "{kind} on a silent server");
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_is_dropped_behind_a_holder_counts_as_cancelled_also_after_an_outage() {
    own_process!();
    let recorder = DebuggingRecorder::new();
    let _recording = metrics::set_default_local_recorder(&recorder);

    for kind in KINDS {
        let cluster = Cluster::new(1);
        let holder = cluster.redlock();
        let other = cluster.redlock();
        let _held = hold(&holder, kind).await;
        cluster.server(0).pause();
        let outage = async {
            sleep(3 * SECOND).await;
            cluster.heal();
        };

        tokio::join!(outage, give_up(&holder, kind), give_up(&other, kind));

        assert_eq!(outcomes(&recorder), ["acquired", "cancelled", "cancelled"], "{kind}");
    }
}

#[tokio::test(start_paused = true)]
async fn dropped_requests_of_one_task_have_their_own_outcomes() {
    own_process!();
    let recorder = DebuggingRecorder::new();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let cluster = Cluster::new(1);
    cluster.server(0).pause();
    let down = cluster.redlock();
    let busy = Cluster::new(1).redlock();
    let _held = hold(&busy, "lock").await;

    tokio::join!(give_up(&down, "lock"), give_up(&busy, "lock"));

    assert_eq!(outcomes(&recorder), ["acquired", "cancelled", "unavailable"]);
}
