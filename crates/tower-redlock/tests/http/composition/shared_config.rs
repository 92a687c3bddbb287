//! Layers that are made from clones of one configuration.

use std::time::Duration;

use axum::Router;
use axum::routing::post;
use http::{Request, StatusCode};
use redlock_core::__private::ConfigExt;
use redlock_core::config::Safety;
use redlock_core::{Config, Redlock};
use redlock_tests::Fleet;
use tokio::runtime::{Builder, Runtime};
use tower_redlock::{RedlockLayer, key};

use crate::support::{Gate, SERVER_DEADLINE, send};

fn app(redlock: impl Into<Redlock>) -> Router {
    Router::new().route("/", post(async || ())).layer(RedlockLayer::new(redlock, key::path()))
}

async fn status(app: &Router) -> StatusCode {
    send(app.clone(), Request::post("/")).await.status()
}

fn memory() -> Config {
    Config::memory().build().unwrap()
}

fn on(fleet: &Fleet) -> Config {
    let config = Config::servers(fleet.urls()).key_prefix("").safety(Safety::Plain);
    config.server_deadline(SERVER_DEADLINE).build().unwrap()
}

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

#[tokio::test(start_paused = true)]
async fn layers_from_clones_of_a_configuration_exclude_each_other() {
    let config = memory();
    let gate = Gate::default();
    let layer = RedlockLayer::new(config.clone(), key::path());
    let first = Router::new().route("/", post(gate.handler())).layer(layer);

    let running = tokio::spawn(send(first, Request::post("/")));
    gate.entered().await;
    assert_eq!(status(&app(config.clone())).await, StatusCode::LOCKED);
    for other in [app(Redlock::new(config.clone())), app(memory()), app(config.read_only())] {
        assert_eq!(status(&other).await, StatusCode::OK);
    }

    gate.open();
    assert_eq!(running.await.unwrap().status(), StatusCode::OK);
}

#[tokio::test]
async fn layers_from_clones_of_a_configuration_are_closed_together_and_later_ones_are_open() {
    let fleet = Fleet::start(1).await;
    for config in [memory(), on(&fleet)] {
        let apps = [app(config.clone()), app(config.clone())];
        let own = app(Redlock::new(config.clone()));
        Redlock::from(config.clone()).shutdown(Duration::ZERO).await;
        for app in &apps {
            assert_eq!(status(app).await, StatusCode::SERVICE_UNAVAILABLE);
        }
        assert_eq!(status(&own).await, StatusCode::OK);
        assert_eq!(status(&app(config)).await, StatusCode::OK);
    }
}

#[test]
fn locks_in_memory_are_shared_between_runtimes() {
    let config = Config::memory().ttl(Duration::from_secs(600)).build().unwrap();
    let first = runtime();
    let _held = first.block_on(async { Redlock::from(config.clone()).lock("path:/").await });
    drop(first);
    assert_eq!(runtime().block_on(async { status(&app(config)).await }), StatusCode::LOCKED);
}

#[test]
fn a_layer_does_not_depend_on_the_connections_of_another_runtime() {
    let servers = Runtime::new().unwrap();
    let fleet = servers.block_on(Fleet::start(1));
    let config = on(&fleet);
    let serve = async || {
        let app = app(config.clone());
        assert_eq!(status(&app).await, StatusCode::OK);
        app
    };
    let idle = runtime();
    let ended = runtime();
    let _apps = [idle.block_on(serve()), ended.block_on(serve())];

    drop(ended);
    let _app = runtime().block_on(serve());
}

#[test]
fn a_layer_that_is_made_before_the_runtime_is_closed_with_its_configuration() {
    let servers = Runtime::new().unwrap();
    let fleet = servers.block_on(Fleet::start(1));
    let config = on(&fleet);

    let early = app(config.clone());
    runtime().block_on(async {
        assert_eq!(status(&early).await, StatusCode::OK);
        Redlock::from(config).shutdown(Duration::ZERO).await;
        assert_eq!(status(&early).await, StatusCode::SERVICE_UNAVAILABLE);
    });
}
