//! An earlier charge or payment with the same id counts only if its account and amount match.

use redlock_core::Redlock;
use redlock_tests::{HANG, eventually};
use serde_json::{Value, json};
use sqlx::query;
use tower_redlock::idempotency::{IdempotencyLayer, Recovery};
use tower_redlock::records::{SqlRecords, WriteResult};

use crate::support::{Database, Log, Provider, Service, command, with_provider};

const MISMATCH: &str = "another account or amount";

/// The balance of alice and the number of her charges, with and without a payment of 10 cents.
const BOOKED: (i64, i64) = (99_990, 1);
const NOT_BOOKED: (i64, i64) = (100_000, 0);

/// Returns charges that are not 10 cents of alice.
fn other_charges() -> [Value; 5] {
    [
        json!({ "account": "bob", "amount_cents": 10 }),
        json!({ "account": "alice", "amount_cents": 11 }),
        json!({ "account": "bob" }),
        json!({ "amount_cents": -10 }),
        json!({ "amount_cents": "11" }),
    ]
}

async fn operator_of(database: &Database) -> Recovery {
    let records = SqlRecords::new(database.pool().await);
    IdempotencyLayer::new(Redlock::in_memory(), records).recovery()
}

#[tokio::test]
async fn after_the_loss_of_the_database_the_charge_of_another_payment_is_not_booked() {
    let lost = Database::sqlite();
    let provider = Service::start(command(&lost).args(["provider", "--address", "127.0.0.1:0"]));
    let settings = [("PAYMENTS_PROVIDER", &*provider.url), ("PAYMENTS_RECOVERY", "1h")];
    let earlier = Service::start(command(&lost).envs(settings));
    let paid = earlier.pay("k", "bob", 500).await;
    let id = paid.body["payment_id"].as_str().unwrap();
    let database = Database::sqlite();
    let mut command = command(&database);
    let service = Service::start(command.envs(settings));

    assert_eq!(service.pay("k", "alice", 70_000).await.status, 502);
    assert_eq!(service.pay("k", "alice", 70_000).await.status, 502, "the retry");

    service.kill();
    let log = Log::of(&mut command);
    let service = Service::start(&mut command);
    eventually(HANG, "the recovery gives up", async || log.text().contains("can't finish")).await;

    let log = log.text();
    let mismatch = log.lines().find(|line| line.contains(MISMATCH)).expect(&log);
    for fact in [id, "alice", "=70000", "bob", "=500"] {
        assert!(mismatch.contains(fact), "{fact}: {mismatch}");
    }
    assert_eq!(service.balance().await, NOT_BOOKED);
    assert_eq!(service.withdraw("reserved", "alice", 100_000).await.status, 402);

    // The README gives an operator this statement.
    let decline =
        "UPDATE payments SET status = 'declined' WHERE id = $1 AND status = 'in_progress'";
    query(decline).bind(id).execute(&database.pool().await).await.unwrap();

    assert_eq!(service.withdraw("freed", "alice", 100_000).await.status, 200);
    assert_eq!(service.pay("k", "alice", 70_000).await.status, 410);

    // The record stays unfinished until the operator settles it, by the digits of the payment's id.
    let operator = operator_of(&database).await;
    let (record, _) = operator.unfinished(1).await.unwrap()[0];
    assert!(record.to_string().starts_with(id.trim_start_matches("pay_")));
    let attempt = operator.lock(&record).await.unwrap().unwrap();
    assert_eq!(attempt.abort().await.unwrap(), WriteResult::Stored);

    assert_eq!(service.pay("k", "alice", 70_000).await.status, 410);
    assert!(operator.unfinished(1).await.unwrap().is_empty());
}

#[tokio::test]
async fn a_lookup_that_finds_another_charge_neither_books_nor_sends_the_payment() {
    let database = Database::sqlite();
    let provider = Provider::start().await;
    let service = Service::start(&mut with_provider(&database, &provider));
    provider.answer(500);
    assert_eq!(service.pay("k", "alice", 10).await.status, 502);
    let sent = provider.requests(1).await;
    provider.answer(201);

    for state in ["charged", "declined"] {
        provider.answer_lookups_with(200, state);
        for charge in other_charges() {
            provider.describe_charges(charge.clone());
            assert_eq!(service.pay("k", "alice", 10).await.status, 502, "{state}: {charge}");
        }
    }

    assert_eq!(provider.requests(1).await, sent);
    assert_eq!(service.balance().await, NOT_BOOKED);
}

#[tokio::test]
async fn a_confirmation_of_another_charge_is_not_booked() {
    let database = Database::sqlite();
    let provider = Provider::start().await;
    let service = Service::start(&mut with_provider(&database, &provider));
    provider.answer(200);

    for charge in other_charges() {
        provider.describe_charges(charge.clone());
        assert_eq!(service.pay("k", "alice", 10).await.status, 502, "{charge}");
    }

    assert_eq!(service.balance().await, NOT_BOOKED);
}

#[tokio::test]
async fn a_charge_is_booked_if_each_field_that_the_provider_sends_matches() {
    for charge in [
        json!({ "account": "alice", "amount_cents": 10 }),
        json!({ "account": "alice" }),
        json!({ "account": null, "amount_cents": 10 }),
        json!({ "amount_cents": "10" }),
        json!({ "amount_cents": 10.0 }),
        json!({}),
    ] {
        let database = Database::sqlite();
        let provider = Provider::start().await;
        let service = Service::start(&mut with_provider(&database, &provider));
        provider.describe_charges(charge.clone());
        provider.answer_lookups(200);

        provider.answer(201);
        assert_eq!(service.pay("confirmed", "alice", 10).await.status, 201, "{charge}");

        provider.answer(500);
        assert_eq!(service.pay("found", "alice", 10).await.status, 502, "{charge}");
        assert_eq!(service.pay("found", "alice", 10).await.status, 201, "{charge}");
    }
}

#[tokio::test]
async fn only_the_original_request_finishes_a_payment_that_was_settled_as_not_done() {
    for database in Database::both().await {
        let provider = Provider::start().await;
        let mut command = with_provider(&database, &provider);
        let interrupted = Service::start(&mut command);
        provider.answer(500);
        assert_eq!(interrupted.pay("k", "alice", 10).await.status, 502);
        interrupted.kill();
        let sent = provider.requests(1).await;
        provider.answer(201);

        let operator = operator_of(&database).await;
        let (id, _) = operator.unfinished(1).await.unwrap()[0];
        let attempt = operator.lock(&id).await.unwrap().unwrap();
        assert_eq!(attempt.abort().await.unwrap(), WriteResult::Stored);

        let service = Service::start(command.env("PAYMENTS_RECOVERY", "100ms"));
        let pay = async |account, cents| {
            eventually(HANG, "the recovery does not hold the lock", async || {
                Some(service.pay("k", account, cents).await).filter(|paid| paid.status != 423)
            })
            .await
        };

        for (account, cents, status) in [
            ("bob", 7, 422),
            ("bob", 10, 422),
            ("alice", 7, 422),
            ("alice", 200_000, 422),
            ("alice", 0, 422),
            ("nobody", 10, 404),
        ] {
            let refused = pay(account, cents).await;
            assert_eq!(refused.status, status, "{refused:?}");
            assert!(operator.unfinished(1).await.unwrap().is_empty(), "{refused:?}");
        }
        assert_eq!(provider.requests(1).await, sent);

        assert_eq!(pay("alice", 10).await.status, 201);
        assert_eq!(service.balance().await, BOOKED);
    }
}

#[tokio::test]
async fn another_request_is_not_told_that_it_was_charged_if_the_stored_response_is_gone() {
    let database = Database::sqlite();
    let service = Service::start(&mut command(&database));
    assert_eq!(service.pay("k", "alice", 10).await.status, 201);

    query("DELETE FROM idempotency_records").execute(&database.pool().await).await.unwrap();

    assert_eq!(service.pay("k", "alice", 11).await.status, 422);
    assert_eq!(service.pay("k", "alice", 10).await.status, 410);
}
