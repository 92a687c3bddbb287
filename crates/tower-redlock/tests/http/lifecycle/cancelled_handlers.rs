//! Handlers that are dropped halfway, and the settings that prevent it.

use std::time::Duration;

use axum::Router;
use axum::routing::{MethodRouter, any};
use http::{Method, Request, StatusCode};
use redlock_core::Redlock;
use redlock_core::testing::Cluster;
use redlock_tests::{Log, own_process};
use tokio::runtime::Builder;
use tokio::time::{Instant, sleep};
use tower_redlock::layer::{Disconnect, OnUnavailable};
use tower_redlock::{RedlockLayer, key};
use tracing::Level;

use crate::support::{Gate, send};

const MINUTE: Duration = Duration::from_secs(60);

fn lock() -> RedlockLayer {
    RedlockLayer::new(Redlock::in_memory(), key::path()).name("payments")
}

/// Sends a request, and leaves when its handler has reached the gate.
async fn disconnect(route: MethodRouter, method: Method, gate: &Gate) {
    let app = Router::new().route("/", route);
    let request = tokio::spawn(send(app, Request::builder().method(method).uri("/")));
    gate.entered().await;
    request.abort();
    request.await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_outlives_its_client_by_30_seconds_is_a_warning() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let gate = Gate::default();
    let handler = || any(gate.handler());
    let warnings = || log.lines("stopped halfway");

    for (route, method) in [
        (handler().layer(lock().read()), Method::GET),
        (handler().layer(lock().on_disconnect(Disconnect::Cancel)), Method::POST),
        (handler().layer(lock().on_disconnect(Disconnect::Detach)), Method::POST),
        (handler().layer((lock(), lock().on_disconnect(Disconnect::Detach))), Method::POST),
        (handler().layer((lock().max_hold(MINUTE / 6).unwrap(), lock())), Method::POST),
        (handler().layer(RedlockLayer::scope_only(Redlock::in_memory())), Method::POST),
    ] {
        disconnect(route, method, &gate).await;
        sleep(MINUTE).await;
        assert_eq!(warnings(), [""; 0]);
    }

    disconnect(handler().layer((lock(), lock())), Method::POST, &gate).await;
    sleep(MINUTE).await;
    let [warning] = &warnings()[..] else { panic!("{}", log.text()) };
    for part in ["payments", "POST", "30s", "finish_within"] {
        assert!(warning.contains(part), "{warning}");
    }

    // Clients can't flood the log.
    let route = handler().layer(lock());
    for logged in [2, 2, 3] {
        disconnect(route.clone(), Method::POST, &gate).await;
        sleep(MINUTE * 3 / 4).await;
        assert_eq!(warnings().len(), logged);
    }
}

#[test]
fn a_handler_that_still_runs_when_the_runtime_ends_is_a_warning() {
    own_process!();
    let log = Log::listen(Level::WARN);

    let policies = [Disconnect::Finish, Disconnect::Detach];
    for (policy, finishes) in policies.into_iter().flat_map(|it| [(it, true), (it, false)]) {
        let before = log.lines("stopped halfway").len();
        let runtime = Builder::new_current_thread().enable_all().start_paused(true).build();
        runtime.unwrap().block_on(async {
            let gate = Gate::default();
            let layer = lock().on_disconnect(policy);
            disconnect(any(gate.handler()).layer(layer.clone()), Method::POST, &gate).await;
            if finishes {
                gate.open();
                layer.detached().finished().await;
            }
        });
        let warnings = log.lines("stopped halfway").len() - before;
        assert_eq!(warnings, usize::from(!finishes), "{}", log.text());
    }

    let warning = log.lines("stopped halfway").remove(0);
    assert!(warning.contains("payments") && warning.contains("tower_redlock::serve"), "{warning}");
    assert!(warning.contains("to its end"), "{warning}");
    assert!(warning.contains("detached().finished()"), "{warning}");
}

#[tokio::test(start_paused = true)]
async fn with_finish_within_a_handler_finishes_under_its_lock_after_a_disconnect() {
    let gate = Gate::default();
    let layer = lock().finish_within(MINUTE).unwrap();
    let route = any(gate.handler()).layer(layer.clone());

    disconnect(route.clone(), Method::POST, &gate).await;
    sleep(MINUTE * 3 / 4).await;
    let retry = send(Router::new().route("/", route), Request::post("/")).await;
    assert_eq!(retry.status(), StatusCode::LOCKED);

    gate.open();
    layer.detached().finished().await;
    assert_eq!(gate.finished(), 1);
    assert!(lock().finish_within(Duration::ZERO).unwrap_err().to_string().contains("max_hold"));
}

#[tokio::test(start_paused = true)]
async fn with_finish_within_a_handler_that_hangs_is_stopped_also_while_the_servers_are_away() {
    let cluster = Cluster::new(3);
    cluster.servers().for_each(|server| server.pause());
    let away = |policy| RedlockLayer::new(cluster.redlock(), key::path()).on_unavailable(policy);

    for layer in [lock(), away(OnUnavailable::ThisProcessOnly), away(OnUnavailable::RunUnlocked)] {
        let gate = Gate::default();
        let route = any(gate.handler()).layer(layer.finish_within(MINUTE).unwrap());
        let app = Router::new().route("/", route);

        let began = Instant::now();
        let cancelled = send(app.clone(), Request::post("/")).await;
        assert_eq!(cancelled.status(), StatusCode::INTERNAL_SERVER_ERROR);
        assert!((60..65).contains(&began.elapsed().as_secs()), "{:?}", began.elapsed());

        gate.dropped().await;
        gate.open();
        sleep(MINUTE / 4).await; // the key is kept for one TTL
        assert_eq!(send(app, Request::post("/")).await.status(), StatusCode::OK);
    }
}
