//! A request that passes two `IdempotencyLayer`s.

use std::time::Duration;

use http::Method;
use tower_redlock::idempotency::{EventId, HEADER, IdempotencyLayer};
use tower_redlock::records::RecordStore;

use crate::callers::default_callers::interrupt;
use crate::callers::stored::Earlier;
use crate::support::problem;
use crate::{Store, Work, is_replayed, keyed, once, send, upgraded};

type Layer = IdempotencyLayer;

const MINUTE: Duration = Duration::from_secs(60);

#[tokio::test(start_paused = true)]
async fn a_second_layer_with_the_same_id_is_a_500_and_nothing_is_stored() {
    let others: [fn(Layer) -> Layer; 7] = [
        |_| once(&Store::default()),
        |layer| layer.keep_for(Duration::MAX),
        |layer| layer.safe_to_repeat().optional(),
        |layer| layer.webhooks(EventId::header(HEADER)),
        |layer| layer.wait(MINUTE),
        |layer| layer.finish_within(MINUTE).unwrap(),
        |layer| layer.lock(|lock| lock.ttl(Duration::from_secs(3))).unwrap(),
    ];

    for (number, other) in others.into_iter().enumerate() {
        let work = Work::ungated();
        let store = Store::default();
        let outer = once(&store);
        let app = work.app(other(outer.clone())).layer(outer.clone());

        let refused = problem(send(&app, keyed("k"), "").await).await;

        assert_eq!(refused["status"], 500, "{number}");
        assert!(refused["type"].as_str().unwrap().ends_with("#lock-misconfigured"), "{refused}");
        assert_eq!(work.times(), 0, "{number}");
        assert_eq!(store.unfinished(9).await.unwrap(), [], "{number}");
        assert_eq!(send(&work.app(outer), keyed("k"), "").await.status(), 201, "{number}");
    }
}

#[tokio::test]
async fn the_layer_of_a_router_does_not_hide_the_records_of_a_layer_for_put() {
    let work = Work::ungated();
    let route = work.app(once(&Store::default()).methods([Method::PUT]));
    send(&route, keyed("k").method("PUT"), "").await;
    let app = route.layer(once(&Store::default()));

    let retry = send(&app, keyed("k").method("PUT"), "").await;

    assert_eq!(retry.status(), 500);
    assert_eq!(work.times(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_second_layer_does_not_erase_an_interrupted_request() {
    let work = Work::ungated();
    let store = Store::default();
    let outer = once(&store).rerun_after(Duration::ZERO).wait(MINUTE);
    interrupt(&work.app(outer.clone()), keyed("k")).await;
    let app = work.app(once(&Store::default())).layer(outer);

    let retry = send(&app, keyed("k"), "").await;

    assert_eq!(retry.status(), 500);
    assert_eq!(store.unfinished(9).await.unwrap().len(), 1);
    assert_eq!(work.times(), 1);
}

#[tokio::test]
async fn only_another_layer_refuses_a_grpc_request() {
    let outer = once(&Store::default());

    for (inner, runs) in [(once(&Store::default()), 0), (outer.clone(), 1)] {
        let work = Work::ungated();
        let app = work.app(inner).layer(outer.clone());

        send(&app, keyed("k").header("content-type", "application/grpc"), "").await;

        assert_eq!(work.times(), runs);
    }
}

#[tokio::test]
async fn clones_that_differ_only_in_where_they_require_a_key_are_one_layer() {
    let clones: [fn(Layer) -> Layer; 4] = [
        |layer| layer,
        |layer| layer.optional(),
        |layer| layer.methods([Method::PUT]),
        |layer| layer.methods([Method::DELETE]).optional(),
    ];

    for outer in clones {
        for inner in clones {
            let work = Work::ungated();
            let layer = once(&Store::default()).wait(MINUTE);
            let app = work.app(inner(layer.clone())).layer(outer(layer));

            for method in ["POST", "PUT"] {
                assert_eq!(send(&app, keyed("k").method(method), "").await.status(), 201);
                assert!(is_replayed(&send(&app, keyed("k").method(method), "").await));
            }
            assert_eq!(work.times(), 2);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn two_clones_finish_a_request_that_began_without_a_caller() {
    let work = Work::ungated();
    let store = Store::default();
    Earlier::new("k").with("authorization", "Bearer ann").interrupt(&store).await;
    let request = || keyed("k").header("authorization", "Bearer ann");
    let layer = upgraded(&store).rerun_after(Duration::ZERO);
    let app = work.app(layer.clone()).layer(layer.optional());

    assert_eq!(send(&app, request(), "").await.status(), 201);
    assert!(is_replayed(&send(&app, request(), "").await));
}

#[tokio::test]
async fn two_layers_with_different_ids_both_record_a_request() {
    let work = Work::ungated();
    let route = work.app(once(&Store::default()));
    let app = route.clone().layer(once(&Store::default()).service("gateway"));

    assert_eq!(send(&app, keyed("k"), "").await.status(), 201);

    assert!(is_replayed(&send(&app, keyed("k"), "").await));
    assert!(is_replayed(&send(&route, keyed("k"), "").await));
    assert_eq!(work.times(), 1);
}
