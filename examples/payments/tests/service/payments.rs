//! Payments and withdrawals, which are booked once.

use redlock_tests::{HANG, eventually};
use reqwest::Method;
use serde_json::{Value, json};
use sqlx::{query, query_scalar};

use crate::support::{Database, Provider, Service, answer, command, with_provider};

#[tokio::test]
async fn a_repeated_payment_or_withdrawal_is_booked_once_and_gets_the_same_answer() {
    for database in Database::both().await {
        let service = Service::start(&mut command(&database));

        for (key, replayed) in [("k", false), ("\"k\"", true)] {
            let paid = service.pay(key, "alice", 1999).await;
            let id = paid.body["payment_id"].as_str().unwrap();
            let payment = json!({
                "payment_id": id, "account": "alice", "amount_cents": 1999, "status": "charged"
            });

            assert_eq!(paid.status, 201);
            assert_eq!(paid.replayed, replayed);
            assert_eq!(paid.body, payment);
            assert_eq!(service.get(&format!("/payments/{id}")).await.body, payment);

            let withdrawn = service.withdraw(key, "alice", 1000).await;
            let account = json!({ "account": "alice", "balance_cents": 97_001, "charges": 1, "withdrawals": 1 });
            assert_eq!(withdrawn.status, 200);
            assert_eq!(withdrawn.replayed, replayed);
            assert_eq!(withdrawn.body, account);

            let ledger = service.get("/accounts/alice/ledger").await.body;
            let booked = ledger.as_array().unwrap().iter();
            let booked = booked.map(|entry| json!([entry["amount_cents"], entry["payment_id"]]));
            assert_eq!(booked.collect::<Value>(), json!([[-1000, null], [-1999, id]]));
        }

        assert_eq!(service.pay("k", "alice", 1).await.status, 422, "another payment");
        assert_eq!(service.withdraw("k", "alice", 1).await.status, 422, "another withdrawal");

        let of_acme = service.request(Method::POST, "/payments").header("idempotency-key", "k");
        let of_acme =
            of_acme.header("x-tenant", "acme").body(r#"{"account":"bob","amount_cents":1}"#);
        assert_eq!(answer(of_acme).await.status, 201, "each tenant has keys of its own");
    }
}

#[tokio::test]
async fn a_payment_in_progress_locks_its_key_and_reserves_its_money() {
    for database in Database::both().await {
        let provider = Provider::start().await;
        let service = Service::start(&mut with_provider(&database, &provider));

        let (paid, ()) = tokio::join!(service.pay("k", "alice", 100_000), async {
            provider.requests(1).await;
            let locked = service.pay("k", "alice", 100_000).await;
            assert_eq!(locked.status, 423, "{locked:?}");
            assert!(locked.headers.contains_key("retry-after"), "{locked:?}");
            assert!(locked.body["lease_remaining_ms"].as_u64() <= Some(10_000), "{locked:?}");
            assert_eq!(service.pay("other", "alice", 1).await.status, 402);
            assert_eq!(service.withdraw("other", "alice", 1).await.status, 402);
            provider.answer(201);
        });

        assert_eq!(paid.status, 201);
        assert_eq!(service.balance().await, (0, 1));

        let refused = service.pay("other", "alice", 1).await;
        assert_eq!(refused.status, 402, "a refusal is final");
        assert!(refused.replayed, "a refusal is final");
    }
}

#[tokio::test]
async fn only_a_402_of_the_provider_frees_the_money() {
    for database in Database::both().await {
        let provider = Provider::start().await;
        let service = Service::start(&mut with_provider(&database, &provider));

        for unclear in [303, 422, 500] {
            provider.answer(unclear);
            assert_eq!(service.pay("k", "alice", 100_000).await.status, 502, "{unclear}");
            assert_eq!(service.withdraw(&unclear.to_string(), "alice", 1).await.status, 402);
        }

        provider.answer(402);
        let declined = service.pay("k", "alice", 100_000).await;
        assert_eq!(declined.status, 402);
        assert!(!declined.replayed);

        provider.answer(201);
        let again = service.pay("k", "alice", 100_000).await;
        assert_eq!(again.status, 402);
        assert!(again.replayed);
        assert_eq!(again.body, declined.body);
        assert_eq!(service.withdraw("k", "alice", 100_000).await.status, 200);
    }
}

#[tokio::test]
async fn a_retry_looks_its_charge_up_and_does_not_send_it_again() {
    for database in Database::both().await {
        let provider = Provider::start().await;
        let service = Service::start(&mut with_provider(&database, &provider));

        provider.answer(500);
        assert_eq!(service.pay("k", "alice", 10).await.status, 502);

        let sent = provider.requests(1).await.len();
        provider.answer(201);
        for (lookup, status) in [(503, 502), (429, 502), (200, 201)] {
            provider.answer_lookups(lookup);
            assert_eq!(service.pay("k", "alice", 10).await.status, status, "{lookup}");
        }

        assert_eq!(provider.requests(1).await.len(), sent);
        assert_eq!(service.balance().await, (99_990, 1));
    }
}

#[tokio::test]
async fn a_retry_that_is_rejected_before_the_handler_does_not_hide_the_charge() {
    let database = Database::sqlite();
    let provider = Provider::start().await;
    let service = Service::start(&mut with_provider(&database, &provider));

    provider.answer(500);
    assert_eq!(service.pay("k", "alice", 10).await.status, 502);

    let invalid = service.request(Method::POST, "/payments").header("idempotency-key", "k");
    let invalid = invalid.header("x-provider-delay", "soon");
    let invalid = invalid.json(&json!({ "account": "alice", "amount_cents": 10 }));
    assert_eq!(answer(invalid).await.status, 400);

    provider.answer_lookups(200);
    assert_eq!(service.pay("k", "alice", 10).await.status, 201);
    assert_eq!(service.balance().await, (99_990, 1));
}

#[tokio::test]
async fn after_an_outage_of_the_provider_an_abandoned_payment_ends_as_charged_or_declined() {
    for (decision, available) in [(201, 99_990), (402, 100_000)] {
        let database = Database::sqlite();
        let provider = Provider::start().await;
        let service =
            Service::start(with_provider(&database, &provider).env("PAYMENTS_RECOVERY", "100ms"));

        provider.answer(503);
        assert_eq!(service.pay("k", "alice", 10).await.status, 502);

        provider.answer(decision);
        let payment = format!("/payments/{}", provider.requests(1).await[0]);
        eventually(HANG, "the recovery ends the payment", async || {
            service.get(&payment).await.body["status"] != "in_progress"
        })
        .await;
        let late = service.pay("k", "alice", 10).await;

        assert_eq!(late.status, decision);
        assert!(late.replayed);

        let rest = service.withdraw("k", "alice", available).await;
        assert_eq!(rest.body["balance_cents"], 0, "no money stays reserved: {rest:?}");
    }
}

#[tokio::test]
async fn the_next_process_finishes_the_charge_of_a_killed_one_without_a_retry() {
    for database in Database::both().await {
        let provider = Provider::start().await;
        let mut command = with_provider(&database, &provider);
        let killed = Service::start(&mut command);

        let (lost, ()) = tokio::join!(killed.pay("k", "alice", 1999), async {
            provider.requests(1).await;
            killed.kill();
        });
        assert_eq!(lost.status, 0, "{lost:?}");

        provider.answer(201);
        let next = Service::start(&mut command);
        eventually(HANG, "the charge is booked", async || next.balance().await == (98_001, 1))
            .await;
        assert!(next.pay("k", "alice", 1999).await.replayed);

        let ids = provider.requests(2).await;
        assert_eq!(ids[0], ids[1], "the provider ignores an id that it has charged");
    }
}

#[tokio::test]
async fn the_recovery_leaves_the_interrupted_requests_of_other_services() {
    for database in Database::both().await {
        let provider = Provider::start().await;
        let mut command = with_provider(&database, &provider);
        let killed = Service::start(&mut command);
        tokio::join!(killed.pay("k", "alice", 1999), async {
            provider.requests(1).await;
            killed.kill();
        });
        let pool = database.pool().await;
        let other = "ab".repeat(32);
        let copy = "INSERT INTO idempotency_records
            SELECT $1, fingerprint, status, headers, body, trailers, kept, token, unfinished_since, expires_at
            FROM idempotency_records";
        query(copy).bind(&other).execute(&pool).await.unwrap();
        provider.answer(201);
        let next = Service::start(&mut command);
        eventually(HANG, "the charge is booked", async || next.balance().await == (98_001, 1))
            .await;
        let unfinished = "SELECT count(*) FROM idempotency_records WHERE unfinished_since IS NOT NULL AND id = $1";

        let unfinished = query_scalar::<_, i64>(unfinished).bind(&other).fetch_one(&pool).await;

        assert_eq!(unfinished.unwrap(), 1);
    }
}

/// A process that is paused until its locks expire has the same problem.
#[tokio::test]
async fn a_payment_is_charged_once_even_if_two_processes_share_no_lock() {
    for database in Database::both().await {
        let provider = Provider::start().await;
        let mut command = with_provider(&database, &provider);
        let one = Service::start(&mut command);

        let (replaced, two) = tokio::join!(one.pay("k", "alice", 10), async {
            provider.requests(1).await;
            let two = Service::start(&mut command); // its recovery charges the payment as well
            let ids = provider.requests(2).await;
            assert_eq!(ids[0], ids[1]);
            provider.answer(201);
            two
        });
        assert_eq!(replaced.status, 409, "{replaced:?}");

        eventually(HANG, "the charge is booked", async || one.balance().await == (99_990, 1)).await;
        assert!(two.pay("k", "alice", 10).await.replayed);
    }
}

#[tokio::test]
async fn a_withdrawal_after_one_with_a_later_lock_is_rejected() {
    for database in Database::both().await {
        let service = Service::start(&mut command(&database));
        let pool = database.pool().await;
        for (fence, status) in [(i64::MAX, 409), (0, 200)] {
            let written = query("UPDATE accounts SET fence = $1").bind(fence).execute(&pool).await;
            assert_eq!(written.unwrap().rows_affected(), 3);
            assert_eq!(service.withdraw("k", "alice", 10).await.status, status);
        }
        assert_eq!(service.balance().await, (99_990, 0));
    }
}

/// As after a restore of the table of records from a backup.
#[tokio::test]
async fn a_charged_payment_is_not_charged_again_if_its_stored_response_is_gone() {
    for database in Database::both().await {
        let provider = Provider::start().await;
        provider.answer(201);
        let service = Service::start(&mut with_provider(&database, &provider));
        let paid = service.pay("k", "alice", 10).await;
        let id = paid.body["payment_id"].as_str().unwrap();
        let pool = database.pool().await;

        query("DELETE FROM idempotency_records").execute(&pool).await.unwrap();
        for _ in 0..2 {
            let again = service.pay("k", "alice", 10).await;
            assert_eq!(again.status, 410, "{again:?}");
            assert!(again.body["detail"].as_str().unwrap().contains(id), "{again:?}");
        }

        assert_eq!(provider.requests(1).await.len(), 1);
        assert_eq!(service.balance().await, (99_990, 1));
    }
}
