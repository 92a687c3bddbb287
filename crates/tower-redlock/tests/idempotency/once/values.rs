//! Values that can't be stored or read back, and records that an operator has settled.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::error::Error as _;
use std::fmt::Debug;
use std::sync::Arc;

use http::{Response, StatusCode};
use redlock_core::Redlock;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tower_redlock::IdempotencyLayer;
use tower_redlock::idempotency::LockedAttempt;
use tower_redlock::once::{Error, ErrorKind, Once};

use super::{Provider, in_memory, invoices, kind};
use crate::Store;

async fn replay<T: Serialize + DeserializeOwned>(once: &Once, key: u8) -> Result<T, Error> {
    once.run(key, (), async |_| panic!("a second run")).await
}

/// Returns what a second call gets after the first has returned `value`.
async fn second_call<T>(value: T) -> Result<T, Error>
where
    T: Serialize + DeserializeOwned + Clone + Debug + PartialEq,
{
    let (invoices, _) = in_memory();
    assert_eq!(invoices.run(1, (), async |_| Ok(value.clone())).await.unwrap(), value);
    replay(&invoices, 1).await
}

/// Returns the interrupted run with the key 1, under its lock.
async fn interrupted() -> (Once, LockedAttempt) {
    let redlock = Redlock::in_memory();
    let store = Store::default();
    let invoices = invoices(&redlock, &store);
    let provider = Provider::default();
    let id = invoices.run(1, (), |_| provider.charge_and_fail()).await.unwrap_err().record_id();
    let recovery = IdempotencyLayer::new(redlock, Arc::clone(&store)).recovery();
    (invoices, recovery.lock(&id).await.unwrap().unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_value_of_one_mebibyte_is_stored_and_a_larger_one_reaches_only_the_first_caller() {
    let largest = "x".repeat((1 << 20) - r#""""#.len());

    let larger = second_call(format!("{largest}x")).await.unwrap_err();

    assert_eq!(larger.kind(), ErrorKind::AlreadyDone);
    assert_eq!(larger.retry_after(), None);
    assert!(second_call(largest.clone()).await.unwrap() == largest);
}

#[tokio::test(start_paused = true)]
async fn a_value_without_a_json_form_reaches_only_the_first_caller() {
    let with_pairs_as_keys = BTreeMap::from([((1, 2), 3)]);

    assert_eq!(kind(second_call(with_pairs_as_keys).await), ErrorKind::AlreadyDone);
    assert_eq!(kind(second_call(f64::INFINITY).await), ErrorKind::AlreadyDone);
}

#[tokio::test(start_paused = true)]
async fn numbers_and_text_are_replayed_exactly() {
    let floats: Vec<f64> = (1..1000).map(|number| f64::from(number) / 7.0).collect();
    let value = (u128::MAX, i64::MIN, floats, "Zoë\n\0\"".to_owned(), None::<u8>);

    assert_eq!(second_call(value.clone()).await.unwrap(), value);
}

#[tokio::test(start_paused = true)]
async fn sets_maps_floats_and_borrowed_text_are_replayed() {
    let set: HashSet<u32> = (0..100).collect();
    let map: HashMap<String, f32> =
        (0..100_u8).map(|n| (n.to_string(), 0.1 * f32::from(n))).collect();
    let floats = [f64::MIN_POSITIVE, f64::MAX, 5e-324, -0.0, 0.1 + 0.2];

    assert_eq!(second_call(set.clone()).await.unwrap(), set);
    assert_eq!(second_call(map.clone()).await.unwrap(), map);
    assert_eq!(second_call(floats).await.unwrap(), floats);
    assert_eq!(second_call(Some(0.5)).await.unwrap(), Some(0.5));
    assert_eq!(second_call(Cow::Borrowed("paid")).await.unwrap(), "paid");
}

#[tokio::test(start_paused = true)]
async fn a_value_that_would_come_back_as_another_variant_reaches_only_the_first_caller() {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Decision {
        Paid { id: u8 },
        Declined { id: u8, reason: String },
    }
    let paid = Decision::Paid { id: 7 };
    let declined = Decision::Declined { id: 7, reason: "no funds".into() };

    assert_eq!(second_call(paid.clone()).await.unwrap(), paid);
    assert_eq!(kind(second_call(declined.clone()).await), ErrorKind::AlreadyDone);
    assert_eq!(kind(second_call(vec![declined]).await), ErrorKind::AlreadyDone);
    assert_eq!(kind(second_call(Some(())).await), ErrorKind::AlreadyDone);
    assert_eq!(kind(second_call(Some(None::<u8>)).await), ErrorKind::AlreadyDone);
    assert_eq!(kind(second_call(Some(f64::INFINITY)).await), ErrorKind::AlreadyDone);
}

#[tokio::test(start_paused = true)]
async fn a_value_that_would_lose_a_field_reaches_only_the_first_caller() {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Receipt {
        #[serde(rename(deserialize = "amount"))]
        cents: Option<u32>,
    }

    // 1999 has as many bytes as `null`.
    for cents in [Some(5), Some(1999)] {
        assert_eq!(kind(second_call(Receipt { cents }).await), ErrorKind::AlreadyDone);
    }
}

#[tokio::test(start_paused = true)]
async fn a_value_of_another_type_is_an_error_that_does_not_quote_it() {
    let (invoices, _) = in_memory();
    invoices.run(1, (), async |_| Ok("4111 1111".to_owned())).await.unwrap();

    let error = replay::<u64>(&invoices, 1).await.unwrap_err();

    assert_eq!(error.kind(), ErrorKind::AlreadyDone);
    assert!(error.source().unwrap().to_string().contains("does not match `u64`"));
    assert!(!format!("{error} {error:?}").contains("4111 1111"));
}

#[tokio::test(start_paused = true)]
async fn after_settling_as_done_only_a_type_without_data_has_a_value() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Sent {}

    let (invoices, locked) = interrupted().await;

    locked.complete_without_body(StatusCode::CREATED).await.unwrap();

    assert_eq!(kind(replay::<u64>(&invoices, 1).await), ErrorKind::AlreadyDone);
    assert_eq!(kind(replay::<Option<u64>>(&invoices, 1).await), ErrorKind::AlreadyDone);
    replay::<()>(&invoices, 1).await.unwrap();
    replay::<Sent>(&invoices, 1).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn after_settling_as_declined_no_type_has_a_value() {
    let (invoices, locked) = interrupted().await;

    locked.complete_without_body(StatusCode::PAYMENT_REQUIRED).await.unwrap();

    let error = replay::<()>(&invoices, 1).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::AlreadyDone);
    assert_eq!(error.source().unwrap().to_string(), "it was settled with the status 402");
}

#[tokio::test(start_paused = true)]
async fn an_http_response_is_not_taken_for_a_value() {
    let (invoices, locked) = interrupted().await;
    let response = Response::builder().header("content-type", "application/json");

    locked.complete(response.body("7").unwrap()).await.unwrap();

    assert_eq!(kind(replay::<u64>(&invoices, 1).await), ErrorKind::AlreadyDone);
}
