//! Databases that are created, copied, or fail over.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use futures_util::future::join_all;
use redlock_tests::{HANG, Postgres, PostgresAddress, clean_command, eventually};
use sqlx::{AssertSqlSafe, raw_sql};

use crate::support::{Database, Service, command};

/// A copy of the file alone lacks the changes that SQLite keeps beside it.
#[tokio::test]
async fn the_command_of_the_readme_copies_all_payments_of_a_running_service() {
    let database = Database::sqlite();
    let copy = Database::sqlite();
    let service = Service::start(&mut command(&database));

    assert_eq!(service.pay("k", "alice", 1).await.status, 201);

    let (_, statement) =
        include_str!("../../README.md").split_once("sqlite3 payments.db \"").unwrap();
    let (statement, _) = statement.split_once('"').unwrap();
    let statement = statement.replace("copy.db", copy.url.strip_prefix("sqlite://").unwrap());
    raw_sql(AssertSqlSafe(statement)).execute(&database.pool().await).await.unwrap();
    assert_eq!(Service::start(&mut command(&copy)).balance().await, (99_999, 1));
}

/// One of its payments was interrupted, and the first start finishes it.
#[tokio::test]
async fn a_database_of_the_released_version_keeps_its_payments() {
    let database = Database::sqlite();
    let file = database.url.strip_prefix("sqlite://").unwrap();
    fs::write(file, include_bytes!("../../../../tests/data/released-0.2.0/payments.db")).unwrap();
    let service = Service::start(&mut command(&database));
    let balance = async |account: &str| {
        service.get(&format!("/accounts/{account}")).await.body["balance_cents"].as_i64()
    };

    eventually(HANG, "the interrupted payment", async || balance("carol").await == Some(99_300))
        .await;
    for (key, account, cents) in [("order-1", "alice", 1_999), ("order-4", "carol", 700)] {
        let again = service.pay(key, account, cents).await;
        assert_eq!(again.status, 201, "{key}");
        assert!(again.replayed, "{key}");
    }

    let again = service.withdraw("atm-1", "bob", 1_000).await;
    assert_eq!(again.status, 200);
    assert!(again.replayed);
    assert_eq!(balance("alice").await, Some(98_001));
    assert_eq!(balance("bob").await, Some(98_500));
}

/// A failover may lose the last transactions. The provider ignores an id that it has charged.
#[tokio::test]
async fn a_payment_that_the_database_has_lost_is_charged_under_the_same_id() {
    for database in Database::both().await {
        let service = Service::start(&mut command(&database));
        let charged = service.pay("k", "alice", 1).await;
        let lost = "DELETE FROM ledger; DELETE FROM payments; DELETE FROM idempotency_records";

        raw_sql(lost).execute(&database.pool().await).await.unwrap();
        let again = service.pay("k", "alice", 1).await;

        assert_eq!(again.status, 201);
        assert!(!again.replayed);
        assert_eq!(again.body, charged.body);
    }
}

/// Sends 20 payments at once, which use all connections of the service.
async fn pay_together(service: &Service, name: &str) {
    let keys: Vec<String> = (0..20).map(|number| format!("{name}-{number}")).collect();
    let answers = join_all(keys.iter().map(|key| service.pay(key, "alice", 1))).await;
    assert!(answers.iter().all(|answer| answer.status == 201), "{answers:?}");
}

#[tokio::test]
async fn payments_of_one_account_do_not_fail_with_serializable_as_the_default() {
    let database = Database::postgres().await;
    let url = database.url.clone() + "&options=-c%20default_transaction_isolation%3Dserializable";
    pay_together(&Service::start(&mut command(&Database::at(url))), "all").await;
}

#[tokio::test]
async fn payments_continue_after_a_failover_of_postgresql() {
    let old = Postgres::start();
    let address = PostgresAddress::of(&old);
    let database = Database::at(address.url("postgres"));
    database.pool().await.close().await;
    let service = Service::start(&mut command(&database));
    pay_together(&service, "before").await;
    let _new = address.fail_over(&old).await;
    // The old server still answers, with the old balance.
    let new = "UPDATE accounts SET balance_cents = 500 WHERE id = 'alice'";

    raw_sql(new).execute(&database.pool().await).await.unwrap();
    assert_eq!(service.balance().await, (500, 20));

    pay_together(&service, "after").await;
    assert_eq!(service.balance().await, (480, 40));
}

#[tokio::test]
async fn a_service_that_is_not_ready_logs_the_error_of_its_database() {
    let server = Postgres::start();
    let database = Database::at(server.url("postgres"));
    database.pool().await.close().await;
    let log = tempfile::NamedTempFile::new().unwrap();
    let mut command = command(&database);
    let service = Service::start(command.env("RUST_LOG", "warn").stderr(log.reopen().unwrap()));
    let _ = server.run("ALTER TABLE accounts RENAME TO gone");

    assert_eq!(service.get("/ready").await.status, 503);
    let log = fs::read_to_string(log.path()).unwrap();
    assert!(log.contains("the database is not ready") && log.contains("does not exist"), "{log}");
}

/// Starts the service under the usual `umask`, which lets all users read a new file.
fn start_with_umask_022(service: &Command) -> Service {
    let mut shell = clean_command("sh");
    shell.args(["-c", r#"umask 022; exec "$0""#]).arg(service.get_program());
    shell.envs(service.get_envs().filter_map(|(name, value)| Some((name, value?))));
    Service::start(&mut shell)
}

fn mode(file: impl AsRef<Path>) -> u32 {
    fs::metadata(file).unwrap().permissions().mode() & 0o777
}

#[tokio::test]
async fn only_its_user_can_read_a_database_that_the_service_creates() {
    let folder = tempfile::tempdir().unwrap();
    let url = format!("sqlite://{}/new%20payments.db?mode=rwc", folder.path().display());

    let service = start_with_umask_022(&command(&Database::at(url)));

    assert_eq!(service.pay("k", "alice", 1).await.status, 201);
    for name in ["new payments.db", "new payments.db-wal", "new payments.db-shm"] {
        assert_eq!(mode(folder.path().join(name)), 0o600, "{name}");
    }
}

#[tokio::test]
async fn a_database_that_exists_keeps_its_mode_and_its_payments() {
    let database = Database::sqlite();
    let file = database.url.strip_prefix("sqlite://").unwrap();
    fs::set_permissions(file, Permissions::from_mode(0o640)).unwrap();
    let first = Service::start(&mut command(&database));
    assert_eq!(first.pay("k", "alice", 1).await.status, 201);
    drop(first);

    let second = start_with_umask_022(&command(&Database::at(database.url.clone() + "?mode=rwc")));

    assert_eq!(second.balance().await, (99_999, 1));
    assert_eq!(mode(file), 0o640);
}
