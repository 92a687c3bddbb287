//! The callers for tenants and guests from `docs/once/callers.md`, and the steps that change a
//! caller.

use axum::Router;
use http::{Request, request::Parts};
use redlock_tests::{Fleet, assert_printed};
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::key;

use crate::support::{redlock_on, text};
use crate::{Store, Work, send};

// The recipe begins.
/// Your authentication inserts this into the extensions of the request.
#[derive(Clone)]
struct SignedIn {
    company: u64,
    user: u64,
}

/// Pass this to the layer as `.caller(key::extension(company_and_user))`.
fn company_and_user(SignedIn { company, user }: &SignedIn) -> String {
    format!("{company}:{user}")
}
// The recipe ends.

// The recipe begins.
/// Your middleware for sessions inserts this into the extensions of each request.
#[derive(Clone)]
enum Visitor {
    User { id: u64 },
    Guest { session: u64 },
}

/// Pass this to the layer as `.caller(key::extension(user_or_guest))`.
fn user_or_guest(visitor: &Visitor) -> String {
    match visitor {
        Visitor::User { id } => id.to_string(),
        Visitor::Guest { session } => format!("guest:{session}"),
    }
}
// The recipe ends.

fn only_user(request: &Parts) -> String {
    request.extensions.get::<SignedIn>().unwrap().user.to_string()
}

/// Pays with the key `invoice-1`, and returns the number of the charge on the receipt.
async fn pay(app: &Router, path: &str, company: u64, user: u64) -> String {
    let request = Request::post(path).header("idempotency-key", "invoice-1");
    let response = send(app, request.extension(SignedIn { company, user }), "").await;
    assert_eq!(response.status(), 201);
    text(response).await
}

#[test]
fn the_guide_has_the_caller_that_is_tested() {
    let guide = include_str!("../../../../../docs/once/callers.md");
    assert_printed(guide, include_str!("tenants.rs"));
}

#[tokio::test]
async fn each_user_of_each_company_gets_a_receipt_of_their_own_for_one_key() {
    let fleet = Fleet::start(1).await;
    let once = IdempotencyLayer::new(redlock_on(&fleet), Store::default());
    let app = Work::ungated().app(once.caller(key::extension(company_and_user)));

    for _attempt in 0..2 {
        for (company, user, receipt) in
            [(1, 7, "1"), (2, 7, "2"), (1, 8, "3"), (1, 17, "4"), (11, 7, "5")]
        {
            assert_eq!(pay(&app, "/", company, user).await, receipt);
        }
    }
    assert_eq!(send(&app, crate::keyed("invoice-1"), "").await.status(), 500);
}

#[tokio::test]
async fn each_guest_gets_a_receipt_of_their_own_for_one_key() {
    let layer = crate::once(&Store::default()).caller(key::extension(user_or_guest));
    let app = Work::ungated().app(layer);

    for _attempt in 0..2 {
        for (visitor, receipt) in [
            (Visitor::User { id: 7 }, "1"),
            (Visitor::Guest { session: 7 }, "2"),
            (Visitor::Guest { session: 8 }, "3"),
        ] {
            let response = send(&app, crate::keyed("order-1").extension(visitor), "").await;
            assert_eq!(text(response).await, receipt);
        }
    }
}

#[tokio::test]
async fn a_response_that_was_stored_with_the_caller_of_0_2_10_is_replayed() {
    let released = |request: &Parts| {
        let SignedIn { company, user } = request.extensions.get().unwrap();
        format!("{company}:{user}")
    };
    let store = Store::default();
    let work = Work::ungated();
    let before = work.app(crate::once(&store).caller(released));
    let after = work.app(crate::once(&store).caller(key::extension(company_and_user)));

    assert_eq!(pay(&before, "/", 1, 7).await, "1");
    assert_eq!(pay(&after, "/", 1, 7).await, "1");
}

#[tokio::test]
async fn a_new_caller_charges_a_retry_again_unless_it_has_a_new_path() {
    let fleet = Fleet::start(1).await;
    let store = Store::default();
    let work = Work::ungated();
    let once = || IdempotencyLayer::new(redlock_on(&fleet), store.clone());
    let old_route = || work.app(once().caller(only_user));
    let new_route = || work.app(once().caller(key::extension(company_and_user)));
    let old_instance = old_route();
    let new_instance = old_route().nest("/v2", new_route());

    // During the deployment, each instance replays what the other one has charged.
    assert_eq!(pay(&old_instance, "/", 1, 7).await, "1");
    assert_eq!(pay(&new_instance, "/", 1, 7).await, "1");
    assert_eq!(pay(&new_instance, "/", 1, 8).await, "2");
    assert_eq!(pay(&old_instance, "/", 1, 8).await, "2");
    // The old path keeps its fault, and the new one keeps the companies apart.
    assert_eq!(pay(&new_instance, "/", 2, 7).await, "1");
    assert_eq!(pay(&new_instance, "/v2", 1, 9).await, "3");
    assert_eq!(pay(&new_instance, "/v2", 2, 9).await, "4");

    let changed_in_place =
        work.app(once().caller(key::extension(company_and_user)).previously_without_caller());
    assert_eq!(pay(&changed_in_place, "/", 1, 7).await, "5");
}
