//! Idempotency records in a PostgreSQL server that accepts TLS connections only.

use std::time::{Duration, Instant};

use redlock_outside::postgres::Postgres;
use redlock_outside::{Certificates, HANG, block_on};
use tower_redlock::records::SqlRecords;

/// Connects, and retries until the server accepts connections.
async fn records(url: &str) -> SqlRecords {
    let deadline = Instant::now() + HANG;
    loop {
        match SqlRecords::connect(url).await {
            Ok(records) => return records,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[test]
fn idempotency_records_are_stored_in_postgres_over_tls() {
    let folder = tempfile::tempdir().unwrap();
    let certificates = Certificates::create_in(folder.path());
    let postgres = Postgres::start_with_tls(&certificates.certificate(), &certificates.key());

    let required = format!("{}?sslmode=require", postgres.tls_url("postgres"));
    let verified = format!(
        "{}?sslmode=verify-full&sslrootcert={}",
        postgres.tls_url("postgres"),
        certificates.authority().display()
    );
    block_on(async {
        records(&required).await.create_table().await.unwrap();
        assert_eq!(records(&verified).await.delete_expired().await.unwrap(), 0);
        // If this URL meant `verify-ca`, SQLx would panic in a build with two providers.
        let without_mode = verified.replace("sslmode=verify-full&", "");
        assert_eq!(records(&without_mode).await.delete_expired().await.unwrap(), 0);

        let stranger = format!("{}?sslmode=verify-full", postgres.tls_url("postgres"));
        let error = SqlRecords::connect(&stranger).await.unwrap_err();
        assert!(error.to_string().to_lowercase().contains("certificate"), "{error}");
        let plain = format!("{}?sslmode=disable", postgres.tls_url("postgres"));
        SqlRecords::connect(&plain).await.expect_err("the server takes TLS only");
    });
}
