//! What the store reads besides the record of a request: the server's role, and lists.

use redlock_tests::RedisServer;
use tower_redlock::records::{Persistence, RecordStore, RedisRecords};

use super::{attempt, begin, id, key};

#[tokio::test]
async fn connecting_to_a_replica_is_an_error() {
    let (replica, primary) = tokio::join!(RedisServer::start(), RedisServer::start());
    // The server then stays a replica that never loads data.
    primary.pause();
    replica.run(&["REPLICAOF", "127.0.0.1", &primary.port().to_string()]).await;
    let error = RedisRecords::connect(&replica.url(), Persistence::NotRequired)
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("is a replica"), "{error}");
}

#[tokio::test]
async fn a_short_list_of_unfinished_requests_does_not_load_all_of_them() {
    const REQUESTS: u64 = 300;
    let server = RedisServer::start().await;
    let records = RedisRecords::connect(&server.url(), Persistence::NotRequired).await.unwrap();

    for number in 1..=REQUESTS {
        begin(&records, number, attempt(number, u64::MAX)).await;
    }
    assert_eq!(records.unfinished(usize::MAX).await.unwrap().len() as u64, REQUESTS);

    // A list fails if it reads this record.
    server.run(&["HDEL", &key(REQUESTS), "fingerprint"]).await;
    records.unfinished(usize::MAX).await.unwrap_err();
    assert_eq!(records.unfinished(1).await.unwrap(), [(id(1), attempt(1, u64::MAX))]);
}
