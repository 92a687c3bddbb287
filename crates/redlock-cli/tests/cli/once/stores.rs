//! The stores that `redlock once` accepts and refuses, and what `doctor` says of them.

use redlock_tests::{Fleet, HANG, Postgres, eventually};

use super::{Site, answered, durable_fleet, ended, silent_success};

/// Starts PostgreSQL without a table for records.
#[cfg(feature = "sql")]
pub(super) async fn start_postgres() -> Postgres {
    let server = Postgres::start();
    let url = server.url("postgres");
    let connect = async || tower_redlock::records::SqlRecords::connect(&url).await;
    eventually(HANG, "the database", connect).await;
    server
}

async fn doctor(site: &Site) -> String {
    answered(|| site.redlock(&["doctor"])).await.stdout
}

#[tokio::test]
async fn a_store_that_would_let_the_job_run_twice_is_refused_with_the_fix() {
    let volatile = Fleet::start(1).await;
    let mut site = Site::start().await;

    for (store, fix) in [
        ("sqlite://jobs.db?mode=rwc".to_owned(), "to a postgres:// or redis:// URL"),
        (volatile[0].url(), "docs/operate/servers.md#persistence, or set IDEMPOTENCY_STORE"),
    ] {
        site.store = store;

        let refused = answered(|| site.once("import a", "echo ran")).await;

        assert_eq!((refused.code, &*refused.stdout), (Some(64), ""), "{refused:?}");
        assert!(refused.stderr.contains(fix), "{refused:?}");
        assert!(doctor(&site).await.contains(fix), "{}", site.store);
    }
    assert_eq!(site.folder.path().read_dir().unwrap().count(), 0);
}

#[tokio::test]
async fn lock_servers_are_refused_as_the_store_if_they_are_several_or_have_no_append_only_file() {
    let mut site = Site::start().await;

    for (fleet, fix) in [
        (Fleet::start(1).await, "docs/operate/servers.md#persistence"),
        (durable_fleet(3).await, "set --store or IDEMPOTENCY_STORE"),
    ] {
        site.fleet = fleet;

        let refused = ended(site.once("import a", "echo ran")).await;

        assert_eq!((refused.code, &*refused.stdout), (Some(64), ""), "{refused:?}");
        assert!(refused.stderr.contains(fix), "{refused:?}");
    }
}

#[cfg(feature = "sql")]
#[tokio::test]
async fn machines_that_start_together_create_the_table_and_run_the_job_once() {
    let server = start_postgres().await;
    let site = Site { store: server.url("postgres"), ..Site::start().await };
    assert!(doctor(&site).await.contains("`redlock once` creates the missing table"));

    let machine = || ended(site.once("import a", "echo ran"));
    let starts = <[_; 3]>::from(tokio::join!(machine(), machine(), machine()));

    assert!(starts.iter().all(|start| start.code == Some(0)), "{starts:?}");
    assert_eq!(starts.map(|start| start.stdout).concat(), "ran\n");
    assert_eq!(machine().await, silent_success());
    assert!(doctor(&site).await.contains("`redlock once` accepts this store"));
}

#[cfg(feature = "sql")]
#[tokio::test]
async fn a_user_that_may_not_create_the_table_learns_the_fix() {
    let server = start_postgres().await;
    let _ = server.run("CREATE USER jobs; REVOKE CREATE ON SCHEMA public FROM public");
    let site =
        Site { store: format!("{}&user=jobs", server.url("postgres")), ..Site::start().await };

    eventually(HANG, "the advice", async || {
        let refused = ended(site.once("--server-wait 0s import a", "echo ran")).await;
        assert_eq!((refused.code, &*refused.stdout), (Some(69), ""), "{refused:?}");
        refused.stderr.contains("grant CREATE")
    })
    .await;
}

#[cfg(feature = "sql")]
#[tokio::test]
async fn a_job_deletes_no_expired_record_because_a_service_may_keep_it() {
    let server = start_postgres().await;
    let site = Site { store: server.url("postgres"), ..Site::start().await };
    assert_eq!(ended(site.once("import expired", "true")).await.code, Some(0));
    let _ = server.run("UPDATE idempotency_records SET expires_at = 1");

    assert_eq!(ended(site.once("--per 1s report", "true")).await.code, Some(0));

    assert_eq!(server.run("SELECT count(*) FROM idempotency_records WHERE expires_at = 1"), "1");
}
