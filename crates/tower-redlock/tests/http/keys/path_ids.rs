//! The spellings of one id under `key::path` and `key::method_and_path`.

use axum::Router;
use axum::routing::post;
use http::request::Parts;
use http::{Request, StatusCode};
use redlock_core::testing::Cluster;
use redlock_core::{Key, Redlock};
use tower_redlock::layer::OnUnavailable;
use tower_redlock::{LockScope, RedlockLayer, Rejection, key};

use crate::support::{Gate, send, text};

const UUID: &str = "67e55044-10b1-426f-9247-bb680e5fe0c8";

/// The status of a request for `second` while one for `first` runs.
async fn status_beside(layer: RedlockLayer, first: &str, second: &str) -> StatusCode {
    let gate = Gate::default();
    let holding = Router::new().fallback(gate.handler()).layer(layer.clone());
    let holder = tokio::spawn(send(holding, Request::post(first)));
    gate.entered().await;

    let app = Router::new().fallback(async || ()).layer(layer);
    let status = send(app, Request::post(second)).await.status();

    gate.open();
    assert_eq!(holder.await.unwrap().status(), StatusCode::OK);
    status
}

fn layers() -> [RedlockLayer; 4] {
    let redlock = Redlock::in_memory;
    [
        RedlockLayer::new(redlock(), key::path()),
        RedlockLayer::new(redlock(), key::method_and_path()),
        RedlockLayer::new(redlock(), key::prefixed("shop", key::path())),
        RedlockLayer::new(redlock(), key::path()).tenant(|_: &Parts| "acme"),
    ]
}

#[tokio::test(start_paused = true)]
async fn all_spellings_of_an_integer_or_a_uuid_exclude_each_other() {
    let upper = UUID.to_uppercase();
    let integers =
        ["42".into(), "042".into(), "+42".into(), "%3042".into(), format!("{:0>32}", 42)];
    let zeros = ["0".into(), "00".into(), "-0".into(), "+0".into(), "0".repeat(200)];
    let simple = UUID.replace('-', "");
    let uuids = [UUID.into(), format!("%7b{upper}%7d"), upper, simple, format!("urn:uuid:{UUID}")];
    let seeded = "00000000-0000-0000-0000-000000000042";
    let of_digits = [seeded, &seeded.replace('-', ""), &format!("urn:uuid:{seeded}"), "42", "042"];

    for spellings in [integers, zeros, uuids, of_digits.map(String::from)] {
        let paths = spellings.map(|id| format!("/shops/07/orders/{id}/pay"));
        for (first, second) in
            paths.iter().flat_map(|first| paths.iter().map(move |it| (first, it)))
        {
            for layer in layers() {
                assert_eq!(status_beside(layer, first, second).await, 423, "{first} {second}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn different_ids_do_not_exclude_each_other() {
    for (first, second) in [("/042", "/420"), ("/-42", "/42"), ("/0a", "/a"), ("/Bern", "/bern")] {
        for layer in layers() {
            assert_eq!(status_beside(layer, first, second).await, 200, "{first} {second}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_path_keeps_the_key_of_its_own_spelling_and_a_usual_one_has_no_other() {
    let redlock = Redlock::in_memory();
    let layer = RedlockLayer::new(redlock.clone(), key::path());
    let app = Router::new().fallback(async || ()).layer(layer);
    let _as_version_0_3_locks_it = redlock.lock("path:/042").await.unwrap();

    assert_eq!(send(app.clone(), Request::post("/042")).await.status(), 423);
    assert_eq!(send(app, Request::post("/42")).await.status(), 200);
}

#[tokio::test(start_paused = true)]
async fn a_handler_gets_the_lease_of_its_layer_for_the_canonical_path() {
    let handler = async |scope: LockScope| {
        let lease = scope.lock("path:/42").await?.unwrap();
        let tokens: Vec<_> = scope.leases().iter().map(|lease| lease.fencing_token()).collect();
        Ok::<_, Rejection>((tokens == [lease.fencing_token()]).to_string())
    };
    let layer = RedlockLayer::new(Redlock::in_memory(), key::path());
    let app = Router::new().route("/{id}", post(handler)).layer(layer);

    assert_eq!(text(send(app, Request::post("/042")).await).await, "true");
}

#[tokio::test(start_paused = true)]
async fn a_second_layer_that_locks_the_canonical_path_is_a_mistake_and_not_a_locked_resource() {
    let redlock = Redlock::in_memory();
    let inner = RedlockLayer::new(redlock.clone(), |_: &Parts| Key::hashed("path:/42"));
    let outer = RedlockLayer::new(redlock, key::path());
    let app = Router::new().fallback(async || ()).layer(inner).layer(outer);

    assert_eq!(send(app, Request::post("/042")).await.status(), 500);
}

#[tokio::test(start_paused = true)]
async fn the_spellings_exclude_each_other_within_a_process_during_an_outage() {
    let cluster = Cluster::new(1);
    let layer = RedlockLayer::new(cluster.redlock(), key::path());
    let layer = layer.on_unavailable(OnUnavailable::ThisProcessOnly);
    cluster.server(0).pause();

    assert_eq!(status_beside(layer.clone(), "/042", "/42").await, 423);
    assert_eq!(status_beside(layer, "/042", "/43").await, 200);
}
