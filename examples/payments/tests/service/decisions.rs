//! What the service does with the body of a provider's 2xx answer to a charge.

use std::io;
use std::net::Ipv4Addr;

use redlock_tests::{HANG, eventually};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use crate::support::{Database, Provider, Service, command, with_provider};

/// The balance of alice and the number of her charges, with and without a payment of 10 cents.
const BOOKED: (i64, i64) = (99_990, 1);
const NOT_BOOKED: (i64, i64) = (100_000, 0);

#[tokio::test]
async fn a_decline_in_a_2xx_is_final_and_frees_the_money() {
    let database = Database::sqlite();
    let provider = Provider::start().await;
    let service = Service::start(&mut with_provider(&database, &provider));
    provider.describe_charges(json!({ "status": "declined" }));

    for status in [200, 201, 202] {
        provider.answer(status);
        let key = status.to_string();

        assert_eq!(service.pay(&key, "alice", 10).await.status, 402);
        assert!(service.pay(&key, "alice", 10).await.replayed);
    }

    assert_eq!(provider.requests(3).await.len(), 3);
    assert_eq!(service.balance().await, NOT_BOOKED);
    assert_eq!(service.withdraw("all", "alice", 100_000).await.status, 200);
}

#[tokio::test]
async fn a_pending_charge_in_a_2xx_is_booked_only_when_the_lookup_confirms_it() {
    let database = Database::sqlite();
    let provider = Provider::start().await;
    let service = Service::start(&mut with_provider(&database, &provider));
    provider.describe_charges(json!({ "status": "pending" }));
    provider.answer(202);
    provider.answer_lookups_with(200, "pending");

    assert_eq!(service.pay("k", "alice", 10).await.status, 502);
    assert_eq!(service.pay("k", "alice", 10).await.status, 502, "the retry");
    assert_eq!(service.balance().await, NOT_BOOKED);
    assert_eq!(service.withdraw("reserved", "alice", 100_000).await.status, 402);

    provider.answer_lookups_with(200, "charged");

    assert_eq!(service.pay("k", "alice", 10).await.status, 201);
    assert_eq!(service.balance().await, BOOKED);
    assert_eq!(provider.requests(1).await.len(), 1);
}

#[tokio::test]
async fn the_recovery_does_not_book_a_decline_in_a_2xx() {
    let database = Database::sqlite();
    let provider = Provider::start().await;
    let mut command = with_provider(&database, &provider);
    let interrupted = Service::start(&mut command);
    provider.answer(500);
    assert_eq!(interrupted.pay("k", "alice", 10).await.status, 502);
    interrupted.kill();
    let path = format!("/payments/{}", provider.requests(1).await[0]);
    provider.describe_charges(json!({ "status": "declined" }));
    provider.answer(200);
    provider.answer_lookups_with(200, "declined");

    let service = Service::start(command.env("PAYMENTS_RECOVERY", "100ms"));
    let status = eventually(HANG, "the recovery ends the payment", async || {
        let status = service.get(&path).await.body["status"].take();
        Some(status).filter(|status| status != "in_progress")
    })
    .await;

    assert_eq!(status, "declined");
    assert_eq!(service.balance().await, NOT_BOOKED);
}

#[tokio::test]
async fn the_decline_of_another_charge_does_not_end_the_payment() {
    let database = Database::sqlite();
    let provider = Provider::start().await;
    let service = Service::start(&mut with_provider(&database, &provider));
    provider.describe_charges(json!({ "status": "declined", "account": "bob" }));
    provider.answer(200);

    assert_eq!(service.pay("k", "alice", 10).await.status, 502);
}

#[tokio::test]
async fn a_2xx_with_any_other_body_confirms_the_charge() {
    let database = Database::sqlite();
    let provider = Provider::start().await;
    let service = Service::start(&mut with_provider(&database, &provider));
    provider.answer(200);
    let bodies = [
        json!({ "status": "charged" }),
        json!({ "status": "succeeded" }),
        json!({ "status": 200 }),
        json!({ "receipt": { "status": "pending" } }),
        json!("ok"),
        json!(null),
    ];

    for (key, body) in bodies.iter().enumerate() {
        provider.describe_charges(body.clone());
        assert_eq!(service.pay(&key.to_string(), "alice", 10).await.status, 201, "{body}");
    }
}

/// Closes each connection in the middle of a decline.
async fn break_off_answers(listener: TcpListener) -> io::Result<()> {
    loop {
        let (stream, _) = listener.accept().await?;
        let mut stream = BufReader::new(stream);
        // The JSON of the charge ends the request.
        stream.read_until(b'}', &mut Vec::new()).await?;
        stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 21\r\n\r\n{\"status\":\"dec").await?;
    }
}

#[tokio::test]
async fn a_2xx_whose_body_breaks_off_is_not_booked() {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(break_off_answers(listener));
    let database = Database::sqlite();
    let settings = [("PAYMENTS_PROVIDER", &*url), ("PAYMENTS_RECOVERY", "1h")];
    let service = Service::start(command(&database).envs(settings));

    assert_eq!(service.pay("k", "alice", 10).await.status, 502);
    assert_eq!(service.balance().await, NOT_BOOKED);
}
